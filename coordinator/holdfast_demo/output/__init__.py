"""What the demo prints: the live display, the final report and the JSON summary."""
