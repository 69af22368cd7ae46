//! The released encoding of a user, which only has room for grants. The keyspace, the backup permission and the old
//! tokens are encoded as *pseudo-grants*: grants whose prefix begins with the byte 0xff. No command can grant such a
//! prefix, since it is not valid UTF-8.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

use super::ReleasedEncoding;
use crate::{
    tagged::HasTaggedFields,
    types::{Grant, Rights, Role, RotatedOutToken, User, UserEdit, UserEditError},
};

const PSEUDO_GRANT_KEY_PREFIX: &[u8] = b"\xff";
/// The reserved prefix of the pseudo-grant (a grant that carries data instead of a permission) that encodes a user's
/// etcd keyspace. The keyspace's name follows.
const KEYSPACE_GRANT_PREFIX: &[u8] = b"\xffkeyspace:";
/// The reserved prefix of the pseudo-grant that encodes the permission to take backups.
const BACKUP_GRANT_PREFIX: &[u8] = b"\xffbackup";
/// The reserved prefix of the pseudo-grant that encodes a rotated token that is still valid. The token's hash and its
/// expiry in milliseconds follow.
const OLD_TOKEN_GRANT_PREFIX: &[u8] = b"\xffold-token:";
/// The reserved prefix of a marker that is encoded as a user's last grant, and signals that tagged fields follow the
/// list of grants.
const TAGGED_FIELDS_SENTINEL: &[u8] = b"\xfffields";

fn pseudo_grant(parts: &[&[u8]]) -> Grant {
    Grant { prefix: Bytes::from(parts.concat()), may_write: false }
}

fn decode_old_token(rest: &[u8]) -> Option<RotatedOutToken> {
    let (hash, millis) = rest.split_first_chunk()?;
    Some(RotatedOutToken {
        hash: *hash,
        expires_at: Duration::from_millis(u64::from_be_bytes(millis.try_into().ok()?)),
    })
}

impl User {
    /// Returns this user with `edit` applied, or the reason why the edit is rejected.
    #[doc(hidden)]
    pub fn apply_edit(self, edit: UserEdit) -> Result<User, UserEditError> {
        // Prophet members that run an older build must write the same row for this user, so order the grants as they
        // do. New grants go at the end. Old tokens are encoded as grants too, and a token rotation moves all of them to
        // the end.
        let mut grants = self.grants_in_stored_format();
        if matches!(edit, UserEdit::RotateToken { .. }) {
            grants.retain(|grant| !grant.prefix.starts_with(OLD_TOKEN_GRANT_PREFIX));
        }
        let mut edited = User { pseudo_grant_positions: Vec::new(), ..self }.with_edit(edit)?;
        let present = edited.grants_in_stored_format();
        grants.retain(|grant| present.contains(grant));
        let added: Vec<_> = present.into_iter().filter(|grant| !grants.contains(grant)).collect();
        grants.extend(added);
        edited.pseudo_grant_positions = edited.find_pseudo_grant_positions(&grants);
        Ok(edited)
    }

    /// Returns the user's backup permission, keyspace and old tokens as *pseudo-grants*: read-only grants with special
    /// key prefixes, which is how these fields are stored.
    fn attributes_encoded_as_grants(&self) -> impl Iterator<Item = Grant> {
        let backup = self.may_back_up.then(|| pseudo_grant(&[BACKUP_GRANT_PREFIX]));
        let keyspace = self.keyspace.as_ref().map(|name| pseudo_grant(&[KEYSPACE_GRANT_PREFIX, name.as_bytes()]));
        let old_tokens = self.old_tokens.iter().map(|RotatedOutToken { hash, expires_at }| {
            pseudo_grant(&[
                OLD_TOKEN_GRANT_PREFIX,
                hash,
                &u64::try_from(expires_at.as_millis()).unwrap_or(u64::MAX).to_be_bytes(),
            ])
        });
        backup.into_iter().chain(keyspace).chain(old_tokens)
    }

    /// Returns the position of each of the user's [pseudo-grants](Self::attributes_encoded_as_grants) within the
    /// encoded `grants`, or an empty list if they come last and in their default order.
    fn find_pseudo_grant_positions(&self, grants: &[Grant]) -> Vec<usize> {
        let positions: Vec<_> = self
            .attributes_encoded_as_grants()
            .filter_map(|pseudo| grants.iter().position(|grant| *grant == pseudo))
            .collect();
        if positions.iter().copied().eq(self.grants.len()..grants.len()) { Vec::new() } else { positions }
    }

    /// Returns the grants in the form that released builds store: the real grants, plus pseudo-grants that encode the
    /// user's other fields, each inserted at its recorded position.
    fn grants_in_stored_format(&self) -> Vec<Grant> {
        let position_of = |nth: usize| self.pseudo_grant_positions.get(nth).copied().unwrap_or(usize::MAX);
        let mut positioned: Vec<_> =
            self.attributes_encoded_as_grants().enumerate().map(|(nth, pseudo)| (position_of(nth), pseudo)).collect();
        positioned.sort_by_key(|(position, _)| *position);
        let mut grants = self.grants.clone();
        for (position, pseudo) in positioned {
            grants.insert(position.min(grants.len()), pseudo);
        }
        grants
    }
}

impl ReleasedEncoding for User {
    /// The user's name, token hash, role and grants.
    type EncodedForm = (String, [u8; 32], Role, Vec<Grant>);

    fn to_encoded_form(&self, fields_follow: bool) -> Self::EncodedForm {
        let mut grants = self.grants_in_stored_format();
        if fields_follow {
            grants.push(pseudo_grant(&[TAGGED_FIELDS_SENTINEL]));
        }
        (self.name.clone(), self.token_hash, self.role, grants)
    }

    fn from_encoded_form((name, token_hash, role, mut grants): Self::EncodedForm) -> Option<(User, bool)> {
        let fields_follow = grants.pop_if(|last| last.prefix == TAGGED_FIELDS_SENTINEL).is_some();
        let mut user = User { name, token_hash, role, ..User::with_default_fields() };
        for grant in &grants {
            if grant.prefix == BACKUP_GRANT_PREFIX {
                user.may_back_up = true;
            } else if let Some(name) = grant.prefix.strip_prefix(KEYSPACE_GRANT_PREFIX) {
                user.keyspace = Some(str::from_utf8(name).ok()?.into());
            } else if let Some(rest) = grant.prefix.strip_prefix(OLD_TOKEN_GRANT_PREFIX) {
                user.old_tokens.push(decode_old_token(rest)?);
            } else if grant.prefix.starts_with(PSEUDO_GRANT_KEY_PREFIX) {
                return None;
            } else {
                user.grants.push(grant.clone());
            }
        }
        user.pseudo_grant_positions = user.find_pseudo_grant_positions(&grants);
        Some((user, fields_follow))
    }
}

impl Serialize for Rights {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut grants = self.grants.clone();
        if self.may_back_up {
            grants.push(pseudo_grant(&[BACKUP_GRANT_PREFIX]));
        }
        (self.role, grants).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Rights {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Rights, D::Error> {
        let (role, mut grants): (_, Vec<Grant>) = Deserialize::deserialize(deserializer)?;
        let may_back_up = grants.pop_if(|last| last.prefix == BACKUP_GRANT_PREFIX).is_some();
        if grants.iter().any(|grant| grant.prefix.starts_with(PSEUDO_GRANT_KEY_PREFIX)) {
            return Err(Error::custom("grant has a reserved prefix"));
        }
        Ok(Rights { role, grants, may_back_up })
    }
}
