"""`meshinfer doctor`: what is wrong on this machine and in the mesh, each with its remedy.

| file | content |
|---|---|
| `machine.py` | checks of this machine, including its sleep settings, which need no agent |
| `network.py` | Defender Firewall and WSL |
| `mesh.py` | findings from the running agent's mesh state and warnings. Pure |
| `self_test/` | `--self-test`: tokens, memory and speed of a model on this device |
| `dropouts.py` | findings about lost and overloaded laptops, and lossy links. Pure |
| `checks.py` | runs all checks, also for `meshinfer report` |
| `command.py` | shows the findings |

Start with `command.py`.
"""
