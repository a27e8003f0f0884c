"""`meshinfer run` and `chat`: one question, or a conversation in the terminal. Start with `command.py`."""
