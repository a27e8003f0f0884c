"""Handles the documents in requests. `images/parts.py` finds them, and the package `meshinfer.extras.documents` reads them."""
