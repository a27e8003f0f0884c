"""The agent's log in its home, which `meshinfer logs` and `meshinfer report` read.

| file | content |
|---|---|
| `wording.py` | which messages are for users, and what of a message may leave this laptop |
| `log_file.py` | writes and reads the file |
| `abrupt_ends.py` | the message about an agent that was killed, or crashed |
| `lifetime.py` | logs an agent's start, update and end |
| `service.py` | serves it to other nodes |

Start with `wording.py`.
"""
