//! The three counters of an engine.

macro_rules! numbers {
    ($($(#[$doc:meta])* $name:ident,)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
        pub struct $name(pub u64);

        impl $name {
            pub fn next(self) -> $name {
                $name(self.0 + 1)
            }
        }
    )*};
}

numbers! {
    /// The sequence number of a batch in the write-ahead log.
    BatchNumber,
    /// The number of a flush. Runs and extents record it, so it goes on after a start.
    FlushNumber,
    /// The number of a state of the tree that a view can have. It begins anew at each start.
    StateNumber,
}

impl FlushNumber {
    /// Later than every flush.
    pub const MAX: FlushNumber = FlushNumber(u64::MAX);
}
