//! Destinations that write lines on this machine, or nothing.

pub(crate) mod blackhole;
pub(crate) mod file;
pub(crate) mod stdout;
