"""`meshinfer engine`: installs llama.cpp in the build that suits this machine."""
