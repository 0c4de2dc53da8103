"""A Jepsen-style test harness that runs Holdfast under simulated or real faults and checks the recorded histories."""
