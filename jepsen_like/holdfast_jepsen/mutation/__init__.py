"""Mutation testing of the core: small source changes, each run against the quick tests and against simulator seeds.

Existing tools do not fit. mutmut mutates only functions and runs only pytest. cosmic-ray starts one command per mutant, with
neither test selection by line nor a second detector. Here each test and seed runs once to show which mutants it reaches (`reach`).
Each mutant is then imported in a process of its own (`child_process`), which runs only those tests or seeds (`detectors`).
"""
