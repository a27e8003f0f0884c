"""Reads documents as the agent does, so that tests of the formats also show that confinement breaks none."""

from meshinfer.extras.documents.process import DocumentProcess

read = DocumentProcess().read
