"""Mutation testing of the core: small source changes, each run against the quick tests and against simulator seeds.

Existing tools do not fit. mutmut mutates only functions and runs only pytest. cosmic-ray starts one command per mutant, with
neither test selection by line nor a second detector. Here each mutant runs in a forked process that has everything but Holdfast
already imported, which takes about a second.
"""
