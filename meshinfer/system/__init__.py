"""All that depends on the operating system. Other packages call this one, so a port changes only these files.

host              which system this is
processes         child processes: start, messages, passed sockets, end; `async_processes` is the same for trio
sockets           waiting for sockets, TCP options
files             atomic writes, clones, locks, reads and writes at an offset
memory, cpu       what the machine and this process have and use; `control_groups` has the limits of containers
priority          scheduling priority and time slices
signals           Ctrl-C and requests to terminate
terminal          echo and pending input
power             battery, sleep and suspend
nvidia, rdma      GPUs and RDMA ports
"""
