"""Changes to stored models that also affect running ones: deletions, changed sources, and two models with one id."""
