//! Users, as Prophet's group keeps them.

use matrixkv::types::{Role, User};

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
    assert!(refused(put(&mut prophet, user("root", Role::Admin)), "a build that knows no users"));
    let store = (prophet.register(10), 10);
    for folder in [ClusterVersion::FIRST, ClusterVersion::USERS] {
        prophet.report_version(store, ClusterVersion::USERS, folder).unwrap();
    }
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
    assert_eq!(remove("root"), ProphetReply::Accepted, "the last user may go, and then there are none");
    assert!(names(&mut prophet).is_empty());
}
