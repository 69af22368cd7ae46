//! Users and their rights.

use std::time::Duration;

use matrixkv::types::{Grant, Rights, Role, User, UserEdit};
use proptest::{collection::vec, option, prelude::*};

use super::assert_form;
use crate::garble::cases;

const BACKUP: &[u8] = b"\xffbackup";
const OLD_TOKEN: &[u8] = b"\xffold-token:";

/// A user as release 0.1.6 keeps and changes it.
#[derive(Clone, serde::Serialize)]
struct ReleasedUser {
    name: String,
    token_hash: [u8; 32],
    role: Role,
    grants: Vec<Grant>,
}

fn mark(parts: &[&[u8]]) -> Grant {
    Grant { prefix: parts.concat().into(), may_write: false }
}

fn released_grants(grants: &[Grant], may_back_up: bool) -> Vec<Grant> {
    grants.iter().cloned().chain(may_back_up.then(|| mark(&[BACKUP]))).collect()
}

impl ReleasedUser {
    /// `None` if the edit is refused.
    fn edited(mut self, edit: &UserEdit) -> Option<ReleasedUser> {
        match edit {
            UserEdit::RotateToken { token_hash, now, keep_old } => {
                let last_end = *now + *keep_old;
                let old = self.grants.iter().filter_map(|grant| {
                    let (hash, millis) = grant.prefix.strip_prefix(OLD_TOKEN)?.split_first_chunk::<32>()?;
                    Some((*hash, Duration::from_millis(u64::from_be_bytes(millis.try_into().unwrap()))))
                });
                let mut kept = Vec::new();
                for (hash, end) in old.chain([(self.token_hash, last_end)]) {
                    let end = end.min(last_end);
                    if end > *now && hash != *token_hash {
                        kept.push(mark(&[OLD_TOKEN, &hash, &(end.as_millis() as u64).to_be_bytes()]));
                    }
                }
                if kept.len() > 8 {
                    return None;
                }
                self.grants.retain(|grant| !grant.prefix.starts_with(OLD_TOKEN));
                self.grants.extend(kept);
                self.token_hash = *token_hash;
            }
            UserEdit::Grant(rights) => {
                self.role = rights.role.map_or(self.role, |role| role.max(self.role));
                for grant in released_grants(&rights.grants, rights.may_back_up) {
                    if !self.grants.contains(&grant) {
                        self.grants.push(grant);
                    }
                }
            }
            UserEdit::Revoke(rights) => {
                let grants = released_grants(&rights.grants, rights.may_back_up);
                let lacks_role = rights.role.is_some_and(|role| role == Role::Client || role > self.role);
                if lacks_role || grants.iter().any(|grant| !self.grants.contains(grant)) {
                    return None;
                }
                self.role = rights.role.map_or(self.role, |_| Role::Client);
                self.grants.retain(|grant| !grants.contains(grant));
            }
        }
        Some(self)
    }
}

fn role() -> impl Strategy<Value = Role> {
    prop::sample::select(&[Role::Client, Role::Viewer, Role::Admin][..])
}

fn grants(count_max: usize) -> impl Strategy<Value = Vec<Grant>> {
    let grant = ("[ab]?", any::<bool>()).prop_map(|(prefix, may_write)| Grant { prefix: prefix.into(), may_write });
    vec(grant, 0..=count_max)
}

fn rights() -> impl Strategy<Value = Rights> {
    (option::weighted(0.2, role()), grants(2), prop::bool::weighted(0.3))
        .prop_map(|(role, grants, may_back_up)| Rights { role, grants, may_back_up })
}

fn edit() -> impl Strategy<Value = UserEdit> {
    let time = || (0..5_000_u64).prop_map(Duration::from_micros);
    let rotation = (0..4_u8, time(), time());
    prop_oneof![
        rotation.prop_map(|(token, now, keep_old)| UserEdit::RotateToken { token_hash: [token; 32], now, keep_old }),
        rights().prop_map(UserEdit::Grant),
        rights().prop_map(UserEdit::Revoke),
    ]
}

proptest! {
    #![proptest_config(cases(1000))]

    /// Members of Prophet with different builds apply the same edits, and must write the same row.
    #[test]
    fn a_user_has_the_released_bytes_after_each_edit(
        (role, grants, may_back_up) in (role(), grants(4), any::<bool>()),
        keyspace in option::of("[a-z]{1,3}"),
        edits in vec(edit(), 0..12),
    ) {
        let mut released = ReleasedUser {
            name: "ann".into(), token_hash: [0; 32], role, grants: released_grants(&grants, may_back_up),
        };
        released.grants.extend(keyspace.iter().map(|name| mark(&[b"\xffkeyspace:", name.as_bytes()])));
        let mut user = User { may_back_up, keyspace, ..User::new("ann".into(), [0; 32], role, grants) };
        assert_form(&user, &released);
        for edit in edits {
            let (own, theirs) = (user.clone().apply_edit(edit.clone()).ok(), released.clone().edited(&edit));
            assert_eq!(own.is_some(), theirs.is_some(), "{edit:?}");
            (user, released) = own.zip(theirs).unwrap_or((user, released));
            assert_form(&user, &released);
        }
    }

    #[test]
    fn rights_have_the_released_bytes(rights in rights()) {
        assert_form(&rights, &(rights.role, released_grants(&rights.grants, rights.may_back_up)));
    }
}
