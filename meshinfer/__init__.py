"""meshinfer: several laptops serve language models together."""

from meshinfer.renamed import install

__version__ = "0.2.0"

install()
