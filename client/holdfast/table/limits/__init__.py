"""The capacity limits and tenant quotas of the lock table: their definitions, accounting and changes."""
