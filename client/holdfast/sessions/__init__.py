"""Client sessions: opening, lease renewal, tracking of held locks, and closing."""
