//! Newtypes for the engine's sequence numbers: those of write batches, of flushes, and of versions of the flushed tree.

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
    /// The sequence number of a flush. Sorted runs and value log extents persist it, so numbering continues after a
    /// restart.
    FlushNumber,
    /// The version number of the flushed state that a view reads. It is not persisted, and restarts from zero when the
    /// engine is opened.
    TreeVersion,
}

impl FlushNumber {
    /// A number greater than that of any real flush.
    pub const MAX: FlushNumber = FlushNumber(u64::MAX);
}
