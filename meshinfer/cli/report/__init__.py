"""`meshinfer report`: one file about the whole mesh, for a bug report or a hardware result. Start with `command.py`."""
