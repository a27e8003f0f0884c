"""`meshinfer update`: finds a release, says what it changes, and hands it to `system.staged_update`.

The source is the one that the user names or installed from. No laptop of the mesh can offer or start an update.
"""
