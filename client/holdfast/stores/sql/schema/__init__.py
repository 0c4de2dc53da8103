"""The definition, creation and migration of the SQL tables, and the choice of their PostgreSQL schema."""
