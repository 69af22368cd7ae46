//! Benchmarks of clusters that are too large for one machine. They measure the product, and look for no bug.

pub mod prophet;
pub mod scale;
