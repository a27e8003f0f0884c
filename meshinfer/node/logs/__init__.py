"""The agent's log in its home, which `meshinfer logs` and `meshinfer report` read.

| file | content |
|---|---|
| `wording.py` | which messages are for users, and what of a message may leave this laptop |
| `log_file.py` | writes and reads the file |
| `service.py` | serves it to other nodes |

Start with `wording.py`.
"""
