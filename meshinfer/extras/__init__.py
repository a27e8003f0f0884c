"""Features that build on the core. The core does not import them.

`api/app.py` adds their routes to the HTTP API, and `cli/app.py` lists their commands. Three commands of our own also
use them: the chat attaches documents, `doctor` tests their parser, and `leave --wipe` deletes the batches' files.
"""
