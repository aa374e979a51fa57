//! No code. The manifest turns on the features that the broker clients add to common dependencies.
//!
//! Cargo compiles a crate again when its features differ, and with it every crate that uses it. With these features in both
//! builds, the system tier reuses the base tier's dependencies. `cargo xtask lint` names any feature that is missing here.
