//! Follows the changes of keys.
