"""Access control of HTTP requests: authentication, each route's rights, session ownership, key visibility and the audit log."""
