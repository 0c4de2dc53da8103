"""The nemesis of the simulator: injects a fault schedule into a simulated cluster."""
