"""The nemesis of live runs: injects a fault schedule into real processes."""
