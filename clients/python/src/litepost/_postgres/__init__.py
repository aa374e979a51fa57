"""The outbox in PostgreSQL, through the application's own driver."""
