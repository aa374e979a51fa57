"""A database backend for Django before 5.1, which lacks the option ``transaction_mode``."""
