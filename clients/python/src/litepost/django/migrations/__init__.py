"""One migration for each schema version that this app has shipped."""
