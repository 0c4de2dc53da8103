"""Django creates the table of sent_mark.py only if the application has this module."""
