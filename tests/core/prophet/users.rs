//! Users, as Prophet's group keeps them.

use std::collections::BTreeMap;

use matrixkv::types::{Role, User, UserEdit};

use super::*;

pub fn user(name: &str, role: Role) -> User {
    User::new(name.into(), [name.len() as u8; 32], role, vec![])
}

fn names(prophet: &mut Member) -> Vec<String> {
    match prophet.ask(10, ProphetRequest::Users { known: None }) {
        ProphetReply::Users(Some(users)) => users.into_iter().map(|user| user.name).collect(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn users_outlive_their_leader_and_one_of_them_is_an_administrator() {
    let mut prophet = Member::found();
    let put = |prophet: &mut Member, user| prophet.ask(10, ProphetRequest::PutUser(user));
    let refused = |reply, why: &str| matches!(reply, ProphetReply::Refused(reason) if reason.contains(why));
    prophet.register(10);
    assert!(refused(put(&mut prophet, user("alice", Role::Client)), "no administrator"));
    assert_eq!(put(&mut prophet, user("root", Role::Admin)), ProphetReply::Accepted);
    assert_eq!(put(&mut prophet, user("alice", Role::Client)), ProphetReply::Accepted);
    assert!(refused(put(&mut prophet, user("mallo", Role::Client)), "another user has this token"));
    assert!(refused(put(&mut prophet, user("a b", Role::Client)), "letters, digits"));
    assert!(refused(put(&mut prophet, user("root", Role::Viewer)), "no administrator"));

    prophet.restart();
    prophet.wait(1);
    assert_eq!(names(&mut prophet), ["alice", "root"]);
    let known = Some(User::hash_all(&[user("alice", Role::Client), user("root", Role::Admin)]));
    assert_eq!(prophet.ask(10, ProphetRequest::Users { known }), ProphetReply::Users(None), "they are known");

    let mut remove = |name: &str| prophet.ask(10, ProphetRequest::RemoveUser(name.into()));
    assert!(refused(remove("root"), "no administrator"));
    assert!(refused(remove("bob"), "there is no user"));
    assert_eq!(remove("alice"), ProphetReply::Accepted);
    assert!(refused(remove("root"), "the last user"));
    assert_eq!(names(&mut prophet), ["root"]);
}

/// The data directory of the founder.
const FOUNDER: u64 = 1;

fn default_settings() -> ProphetConfig {
    ProphetConfig { is_peer_network_trusted: false, ..config() }
}

fn with_secret() -> ProphetConfig {
    ProphetConfig { first_admin_token_hash: Some([7; 32]), ..config() }
}

impl Member {
    /// A cluster of one node, whose Prophet has this configuration.
    fn single(version: ClusterVersion, config: ProphetConfig) -> Member {
        let mut member = Member::found_in(version, settings());
        assert_matches!(member.ask(FOUNDER, register(FOUNDER)), ProphetReply::Registered { .. });
        member.reopen(config);
        member.wait(1);
        member
    }

    /// Restarts it, and takes no turn. So it leads, but has not applied an entry of its term.
    fn reopen(&mut self, config: ProphetConfig) {
        self.incarnation += 1;
        let incarnation = Incarnation(self.incarnation);
        self.prophet = Prophet::open(self.now, incarnation, config, Rng::new(1), &self.engine.view()).unwrap();
    }

    /// Takes all `inputs` before it applies a command of any. Whether each is accepted.
    fn accepts_together<const N: usize>(&mut self, inputs: [fn(ReplyTicket) -> Input; N]) -> [bool; N] {
        for (number, input) in inputs.into_iter().enumerate() {
            self.prophet.step(self.now, input(ReplyTicket(number as u64)));
        }
        let outcome = |send| match send {
            OutgoingMessage::Reply { ticket, reply } => {
                Some((ticket.0, matches!(reply, ProphetReply::Accepted | ProphetReply::Registered { .. })))
            }
            OutgoingMessage::JoinReply { ticket, reply } => Some((ticket.0, matches!(reply, JoinReply::Joined { .. }))),
            _ => None,
        };
        let outcomes: BTreeMap<_, _> = self.turn().into_iter().filter_map(outcome).collect();
        Vec::from_iter(outcomes.into_values()).try_into().expect("each request is answered")
    }

    fn put(&mut self, name: &str) -> ProphetReply {
        self.ask(FOUNDER, ProphetRequest::PutUser(user(name, Role::Admin)))
    }

    fn users(&mut self) -> Vec<User> {
        let ProphetReply::Users(Some(users)) = self.ask(FOUNDER, ProphetRequest::Users { known: None }) else {
            panic!()
        };
        users
    }
}

fn register(node: u64) -> ProphetRequest {
    let version = ClusterVersion::NEWEST_SUPPORTED;
    ProphetRequest::Register(Box::new(StoreInfo { supported_cluster_version: version, ..store(0, node, 1) }))
}

fn of_founder(ticket: ReplyTicket, request: ProphetRequest) -> Input {
    Input::Request { ticket, node: NodeToken(FOUNDER), request }
}

const PUT_ROOT: fn(ReplyTicket) -> Input =
    |ticket| of_founder(ticket, ProphetRequest::PutUser(user("root", Role::Admin)));
const REGISTER: fn(ReplyTicket) -> Input = |ticket| Input::Request { ticket, node: NodeToken(2), request: register(2) };
const JOIN: fn(ReplyTicket) -> Input = |ticket| Input::Join {
    ticket,
    request: JoinRequest { member: member(2, "second"), supported_cluster_version: ClusterVersion::NEWEST_SUPPORTED },
};

fn names_remedies(why: &str) -> bool {
    why.contains("--secret") && why.contains("security.trusted-networks")
}

#[test]
fn an_untrusted_cluster_with_a_user_takes_no_new_data_directory() {
    let mut prophet = Member::single(ClusterVersion::NEWEST_SUPPORTED, default_settings());
    assert_eq!(prophet.put("root"), ProphetReply::Accepted);
    assert_matches!(prophet.ask(2, register(2)), ProphetReply::Refused(why) if names_remedies(&why));
    for name in ["second", "first"] {
        assert_matches!(prophet.join(member(2, name)), Some(JoinReply::Refused(why)) if names_remedies(&why));
    }
    assert_matches!(prophet.ask(FOUNDER, register(FOUNDER)), ProphetReply::Registered { .. });

    prophet.reopen(config());
    prophet.wait(1);
    assert_eq!(prophet.accepts_together([JOIN]), [true]);
    // A stored cluster keeps its users and its nodes, and a member may still register its store.
    prophet.reopen(default_settings());
    prophet.wait(1);
    assert_eq!(prophet.accepts_together([REGISTER]), [true]);
    assert_eq!(prophet.put("other"), ProphetReply::Accepted);
    assert_matches!(prophet.ask(3, register(3)), ProphetReply::Refused(_));
}

#[test]
fn several_untrusted_nodes_get_users_only_by_a_restore() {
    for newcomer in [REGISTER, JOIN] {
        let mut prophet = Member::single(ClusterVersion::NEWEST_SUPPORTED, default_settings());
        assert_eq!(prophet.accepts_together([newcomer]), [true]);
        assert_matches!(prophet.put("root"), ProphetReply::Refused(why) if names_remedies(&why));
        let remove_restorer = ProphetRequest::RemoveUser(User::RESTORE_ADMIN.into());
        assert_eq!(prophet.put(User::RESTORE_ADMIN), ProphetReply::Accepted);
        assert_eq!(prophet.ask(FOUNDER, remove_restorer.clone()), ProphetReply::Accepted, "the restore fails early");
        assert_eq!(
            [prophet.put(User::RESTORE_ADMIN), prophet.put("root")],
            [ProphetReply::Accepted, ProphetReply::Accepted]
        );
        assert_eq!(prophet.ask(FOUNDER, remove_restorer), ProphetReply::Accepted);
        assert_eq!(names(&mut prophet), ["root"]);
    }
}

#[test]
fn of_a_first_user_and_a_new_node_that_come_together_only_the_first_is_accepted() {
    for inputs in [[PUT_ROOT, REGISTER], [REGISTER, PUT_ROOT], [PUT_ROOT, JOIN], [JOIN, PUT_ROOT]] {
        assert_eq!(
            Member::single(ClusterVersion::NEWEST_SUPPORTED, default_settings()).accepts_together(inputs),
            [true, false]
        );
        assert_eq!(Member::single(ClusterVersion::NEWEST_SUPPORTED, config()).accepts_together(inputs), [true, true]);
    }
    // The log of a new leader may have either of them.
    for input in [PUT_ROOT, REGISTER] {
        let mut prophet = Member::single(ClusterVersion::NEWEST_SUPPORTED, default_settings());
        prophet.reopen(default_settings());
        assert_eq!(prophet.accepts_together([input]), [false]);
        assert_eq!(prophet.accepts_together([input]), [true]);
    }
}

#[test]
fn two_removals_that_come_together_leave_a_user() {
    let mut prophet = Member::single(ClusterVersion::NEWEST_SUPPORTED, config());
    assert_eq!([prophet.put("root"), prophet.put("other")], [ProphetReply::Accepted, ProphetReply::Accepted]);
    let removals: [fn(ReplyTicket) -> Input; 2] = [
        |ticket| of_founder(ticket, ProphetRequest::RemoveUser("root".into())),
        |ticket| of_founder(ticket, ProphetRequest::RemoveUser("other".into())),
    ];
    assert_eq!(prophet.accepts_together(removals), [true, false]);
    assert_eq!(names(&mut prophet), ["other"]);
}

#[test]
fn the_first_administrator_is_added_once_and_replaces_nobody() {
    let admin = User::new(User::FIRST_ADMIN.into(), [7; 32], Role::Admin, Vec::new());
    // An upgrade may be held at this version.
    let mut prophet = Member::single(ClusterVersion(17), with_secret());
    prophet.wait(1);
    assert_eq!(prophet.users(), std::slice::from_ref(&admin));
    let rotation = UserEdit::RotateToken { token_hash: [8; 32], now: Duration::ZERO, keep_old: Duration::ZERO };
    assert_eq!(prophet.ask(FOUNDER, ProphetRequest::EditUser(admin.name.clone(), rotation)), ProphetReply::Accepted);
    prophet.reopen(with_secret());
    prophet.wait(1);
    prophet.wait(1);
    assert_eq!(prophet.users(), [User { token_hash: [8; 32], ..admin.clone() }]);

    // Not even the user of a restore can empty the list, which would bring the rotated token back.
    assert_eq!(prophet.put(User::RESTORE_ADMIN), ProphetReply::Accepted);
    assert_eq!(prophet.ask(FOUNDER, ProphetRequest::RemoveUser(admin.name)), ProphetReply::Accepted);
    assert_matches!(
        prophet.ask(FOUNDER, ProphetRequest::RemoveUser(User::RESTORE_ADMIN.into())),
        ProphetReply::Refused(_)
    );

    // A user of the same name is proposed before the new leader has applied its log.
    let mut prophet = Member::single(ClusterVersion::NEWEST_SUPPORTED, config());
    prophet.reopen(with_secret());
    assert_eq!(prophet.put(User::FIRST_ADMIN), ProphetReply::Accepted);
    prophet.wait(1);
    assert_eq!(prophet.users(), [user(User::FIRST_ADMIN, Role::Admin)]);
}

#[test]
fn a_user_whose_prefixes_apply_waits_for_its_cluster_version_and_is_stored() {
    let limited = User { keyspace: Some("shop".into()), grants_restrict_etcd_keys: true, ..user("root", Role::Admin) };
    let put = ProphetRequest::PutUser(limited.clone());
    let mut held = Member::single(ClusterVersion(17), config());
    assert_matches!(held.ask(FOUNDER, put.clone()), ProphetReply::Refused(why) if why.contains("version 18"));
    let mut prophet = Member::single(ClusterVersion::RELEASE_0_2_0, config());
    assert_eq!(prophet.ask(FOUNDER, put), ProphetReply::Accepted);
    prophet.restart();
    assert_eq!(prophet.users(), [limited]);
}
