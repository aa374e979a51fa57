//! The clocks of this crate; everything else takes times as arguments.

#[cfg(feature = "rusqlite")]
pub(crate) use litepost_store::clock::instant as mono;
pub(crate) use litepost_store::clock::wall;
