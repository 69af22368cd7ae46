//! The errors of operations on keys and values.

/// The reason why an [`Edit`](super::Edit) or a [`Program`](super::Program) is invalid. The operation has no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpError {
    /// A key is empty or too long.
    #[error("key: {bytes} bytes, but the length must be 1 to {max}")]
    KeySize {
        /// The length of the key.
        bytes: usize,
        /// The maximum length of a key, in bytes.
        max: usize,
    },
    /// A value is too large.
    #[error("value: {bytes} bytes, but the limit is {max}")]
    ValueSize {
        /// The size of the value.
        bytes: usize,
        /// The maximum size of a value, in bytes.
        max: usize,
    },
    /// The key's current value cannot be incremented or decremented, because it is not a decimal 64-bit integer.
    #[error("value is not an integer or out of range")]
    NotAnInteger,
    /// The sum of an addition does not fit into a 64-bit integer.
    #[error("increment or decrement would overflow")]
    Overflow,
    /// The steps of a program together copy more than this many bytes.
    #[error("the steps get, copy or extend more than {0} bytes of values")]
    StepsCopyTooManyBytes(u64),
    /// A step of a program failed.
    #[error("step {number}: {reason}")]
    StepFailed {
        /// The position of the step in its branch, counted from 1.
        number: usize,
        /// The reason why the step of the transaction failed.
        reason: Box<OpError>,
    },
}

/// Returns an error if `key` is empty or longer than `max` bytes.
pub fn check_key_size(key: &[u8], max: usize) -> Result<(), OpError> {
    let bytes = key.len();
    if (1..=max).contains(&bytes) { Ok(()) } else { Err(OpError::KeySize { bytes, max }) }
}

/// Returns an error if a value's size, `bytes`, exceeds `max`.
pub fn check_value_size(bytes: usize, max: usize) -> Result<(), OpError> {
    if bytes > max { Err(OpError::ValueSize { bytes, max }) } else { Ok(()) }
}
