"""Test tools that no command uses: fault scenarios, fault injection for real agents, and fake backends, hubs and GPUs.

The product never imports this package. The simulator, which `meshinfer simulate` runs, is `meshinfer.extras.simulator`.
Start with `chaos.py`.
"""
