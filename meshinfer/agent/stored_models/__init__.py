"""Changes to stored models that also affect running ones: deletions, updated imports, and conflicts of ids."""
