//! The workloads that the checker supports, under Jepsen's names.

use std::str::FromStr;

use crate::source::REGISTER_FUNCTIONS;

/// The meaning of a history's operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
#[non_exhaustive]
pub enum Model {
    /// Reads and writes of single keys are linearizable.
    Register,
    /// A linearizable register that also supports compare-and-set.
    CasRegister,
    /// Transactions on several registers are linearizable.
    MultiRegister,
    /// A lock has at most one holder.
    Mutex,
    /// A read includes all acknowledged adds and all adds that earlier reads saw, and includes only attempted adds.
    Counter,
    /// The final read contains every acknowledged element, and no element that was never added.
    Set,
    /// A set in which every read is checked, not only the final one.
    SetFull,
    /// Every read of all accounts has the same total.
    Bank,
    /// Elle's transactions on registers.
    RwRegister,
    /// Elle's transactions on lists.
    ListAppend,
    /// No ID is generated twice.
    UniqueIds,
    /// Only enqueued elements are dequeued, and a drain leaves no acknowledged element behind.
    Queue,
}

impl Model {
    /// The first ten models. The array's length is part of its public type, so newer models appear only in
    /// [`Self::VARIANTS`].
    pub const ALL: [Self; 10] = [
        Self::Register,
        Self::CasRegister,
        Self::MultiRegister,
        Self::Mutex,
        Self::Counter,
        Self::Set,
        Self::SetFull,
        Self::Bank,
        Self::RwRegister,
        Self::ListAppend,
    ];

    /// Every model. Later releases may add more.
    pub const VARIANTS: &[Self] = &[
        Self::Register,
        Self::CasRegister,
        Self::MultiRegister,
        Self::Mutex,
        Self::Counter,
        Self::Set,
        Self::SetFull,
        Self::Bank,
        Self::UniqueIds,
        Self::Queue,
        Self::RwRegister,
        Self::ListAppend,
    ];

    /// Returns every name that `--model` and [`str::parse`] accept.
    pub fn names() -> Vec<&'static str> {
        Self::VARIANTS.iter().map(|model| model.name()).collect()
    }

    /// Returns the name that `--model` accepts for this model.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns whether a client of this workload may invoke `function`. Transactional workloads accept any name.
    pub(super) fn has(self, function: &str) -> bool {
        let functions: &[&str] = match self {
            Self::Register | Self::CasRegister => &REGISTER_FUNCTIONS,
            Self::Mutex => &["acquire", "release"],
            Self::Counter => &["read", "get", "add"],
            Self::Set | Self::SetFull => &["read", "get", "add", "broadcast"],
            Self::Bank => &["read", "transfer", "init"],
            Self::UniqueIds => &["generate"],
            Self::Queue => &["enqueue", "dequeue", "drain"],
            Self::MultiRegister | Self::RwRegister | Self::ListAppend => return true,
        };
        functions.contains(&function)
    }
}

impl FromStr for Model {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let found = Self::VARIANTS.iter().copied().find(|model| model.name() == name);
        found.ok_or_else(|| format!("the models are {}", Self::names().join(", ")))
    }
}
