//! PostgreSQL settings that the outbox, the destination and replicas apply alike.

/// Lifts `transaction_timeout` for the current transaction. Does nothing before PostgreSQL 17, which lacks the setting.
pub const LIFT_TRANSACTION_TIMEOUT: &str = "SELECT pg_catalog.set_config('transaction_timeout', '0', true) \
    WHERE pg_catalog.current_setting('transaction_timeout', true) <> '0';";
