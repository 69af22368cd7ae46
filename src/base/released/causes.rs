//! Before [`ClusterVersion::CAUSES`] some causes travel only in the sentence that explains them. The network converts
//! each message, so all other code sees variants and fields.

use std::mem::take;

use super::sentences::{DISK_FULL, MEMBER_REMOVED, NEW_FOLDER, NO_BOUNDARY, STORE_REMOVED, is_value_lost};
use crate::{
    types::ClusterVersion,
    wire::{
        Body, BusyKey, CutReply, DataReply, JoinReply, OperatorEnd, ProphetRefusal, ProphetReply, Refusal,
        RefusalCause as Cause, Response, StaleNumber,
    },
};

impl Body {
    /// Prepares this message for a cluster that has `version`: in an older one only the sentences tell its causes.
    #[inline]
    pub fn fit_causes_to(&mut self, version: ClusterVersion) {
        if let Body::Response { response, .. } = self
            && version < ClusterVersion::CAUSES
        {
            drop_causes(response);
        }
    }

    /// Finds the causes in the sentences of a message from a node that does not know of [`ClusterVersion::CAUSES`]. Nodes
    /// hear of that version at different times, so each message passes here. No text of a user can match.
    #[inline]
    pub fn recover_causes(&mut self) {
        if let Body::Response { response, .. } = self {
            recover_causes(response);
        }
    }
}

impl ProphetReply {
    /// This reply as a build without [`ClusterVersion::CAUSES`] can read it.
    pub fn without_cause(self) -> ProphetReply {
        match self {
            ProphetReply::RefusedFor(_, text) => ProphetReply::Refused(text),
            reply => reply,
        }
    }
}

fn drop_causes(response: &mut Response) {
    match response {
        Response::Data(DataReply::Refused(Refusal { cause, .. })) => match cause {
            Cause::DiskFull => *cause = Cause::Overloaded,
            Cause::StaleNumber(_) => *cause = Cause::Invalid,
            Cause::KeyIsBusy(wait) => *wait = None,
            _ => {}
        },
        Response::Prophet(ProphetReply::RefusedFor(_, text)) => {
            *response = Response::Prophet(ProphetReply::Refused(take(text)));
        }
        Response::Prophet(ProphetReply::Operators { recent, .. }) => {
            recent.iter_mut().for_each(|operator| operator.end = None);
        }
        Response::Join(JoinReply::Removed(text)) => *response = Response::Join(JoinReply::Refused(take(text))),
        Response::Cut(CutReply::Lost(text)) => *response = Response::Cut(CutReply::Later(take(text))),
        Response::Checkup(checkup) => checkup.new_folders.clear(),
        _ => {}
    }
}

fn recover_causes(response: &mut Response) {
    match response {
        Response::Data(DataReply::Refused(Refusal { cause, text, .. })) => match cause {
            Cause::Overloaded if text.starts_with(DISK_FULL) => *cause = Cause::DiskFull,
            Cause::Invalid => *cause = StaleNumber::parse(text).map_or(Cause::Invalid, Cause::StaleNumber),
            Cause::KeyIsBusy(wait @ None) => *wait = BusyKey::parse(text),
            _ => {}
        },
        Response::Prophet(ProphetReply::Refused(text)) if text.ends_with(STORE_REMOVED) => {
            *response = Response::Prophet(ProphetReply::RefusedFor(ProphetRefusal::StoreRemoved, take(text)));
        }
        Response::Prophet(ProphetReply::Refused(text)) if text.starts_with(NO_BOUNDARY) => {
            *response = Response::Prophet(ProphetReply::RefusedFor(ProphetRefusal::NoBoundary, take(text)));
        }
        Response::Prophet(ProphetReply::Operators { recent, .. }) => {
            for operator in recent {
                operator.end.get_or_insert_with(|| OperatorEnd::parse(&operator.outcome));
            }
        }
        Response::Join(JoinReply::Refused(text)) if text == MEMBER_REMOVED => {
            *response = Response::Join(JoinReply::Removed(take(text)));
        }
        Response::Cut(CutReply::Later(text)) if is_value_lost(text) => {
            *response = Response::Cut(CutReply::Lost(take(text)));
        }
        Response::Checkup(checkup) if checkup.new_folders.is_empty() => {
            let replaced = checkup.unreachable.iter().filter(|(_, why)| why.ends_with(NEW_FOLDER));
            checkup.new_folders = replaced.map(|(address, _)| address.clone()).collect();
        }
        _ => {}
    }
}
