"""`meshinfer update`: finds a release, says what it changes for the mesh, and hands it to an installer.

| source | installer |
|---|---|
| the clone from which meshinfer runs | `system.staged_update` tries it, then git and `scripts/install` follow |
| a git URL, another clone, a wheel | `system.staged_update` |
| a kit, or `meshinfer share` | the kit's own script |

The source is the one that the user names or installed from. No laptop of the mesh can offer or start an update.
"""
