"""Reads documents for a model: PDF, office files, HTML and text.

The entry point is the module `process`, which reads them in a child process. Only that child imports the modules for
the formats, because they load large libraries.
"""
