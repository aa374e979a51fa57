//! The tests of the system tier, which need servers, root or other programs.

pub(crate) mod mysql;
pub(crate) mod postgres;
