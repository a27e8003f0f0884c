"""The runner: the process that loads an engine and computes one seat's layers.

Start with `seat_process.py`. Its loop and scheduler are in `pipeline`. `main.py` also lists the short jobs that need an engine.
"""
