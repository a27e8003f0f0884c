"""What `meshinfer simulate`, `bench` and `doctor` test with: simulated networks and agents, a random model, child agents.

Tools that only tests and scripts use are in `meshinfer_testing`.
"""
