"""Confined processes for the files that clients send. Start with `process.py`.

We assume that such a file can take over the native library that parses it. So no agent, runner or command parses an
image or a document itself.

- A parser imports its libraries, confines itself, and only then reads a request. It inherits listed variables and one
  stream. `system.confinement` has each system's mechanisms, and the gaps that each leaves.
- A process serves one client key.
- The parent bounds each reply's time, size and types, watches the process's memory, and ends it when it is idle. The
  agent computes an image's digest itself.
- A decoded image is still untrusted, because its decoder may have been taken over. So a runner takes only raw pixels,
  from a confined process of its own (`pixel_process`).
- Only a *trial* can choose a weaker mechanism: before a parser's first file, a fresh process reads files of our own. A
  mechanism must fail twice, and a weaker one must pass. A timeout or a kill decides nothing, because clients can cause
  load.

A new native library needs a file in its parser's trial. `python -m meshinfer.system.confinement.attempts` tries each
forbidden action with each mechanism.
"""
