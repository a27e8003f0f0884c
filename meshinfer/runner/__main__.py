"""`python -m meshinfer.runner`: `main` lists the commands."""

from meshinfer.runner.main import main

main()
