"""Mutation testing of the modules that decide access or keep data. Run it with ``bin/mutate``.

The command copies the sources, and compiles the whole sample into the copy, with each mutant behind a switch. All
processes share the switches, so a mutant also takes effect in the nodes that a test starts.

Modules:
    targets: Lists the modules to mutate, and the tests that judge them.
    mutants: Finds the possible mutants, draws a sample, and compiles it into a module.
    switches: Turns a mutant on, and records which ones a test reaches.
    record: Keeps a sample and its verdicts between runs.
    runner: Runs tests against each mutant.
"""
