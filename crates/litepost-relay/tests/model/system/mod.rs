//! The plans that need PostgreSQL.

mod regressions;
