"""The responses that are built from the event log: history, explanations, watches and exports."""
