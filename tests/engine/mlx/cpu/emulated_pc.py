"""A PC with AVX-512 and VNNI, which qemu does not emulate: Bochs boots Linux with programs of ours on it.

The emulator and the kernel come from Debian packages, which are unpacked and not installed. Tried with those of Debian 12.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import threading
from contextlib import suppress
from pathlib import Path

EMULATOR = ("bochs", "bochs-term", "bochsbios", "vgabios", "libltdl7", "libsamplerate0")
BOOT_LOADER = ("isolinux", "syslinux-common", "genisoimage")
KERNEL = "linux-image-cloud-amd64"

INIT = r"""
#include <cstdio>
#include <glob.h>
#include <sys/reboot.h>
#include <sys/wait.h>
#include <termios.h>
#include <unistd.h>

int main() {
  glob_t programs;
  glob("/test-*", 0, nullptr, &programs);
  for (size_t i = 0; i < programs.gl_pathc; ++i) {
    int status = -1;
    if (const int child = fork()) waitpid(child, &status, 0);
    else execl(programs.gl_pathv[i], programs.gl_pathv[i], "/data", "29", nullptr), _exit(127);
    std::printf("%s ended with %d\n", programs.gl_pathv[i] + 6, status);
    std::fflush(stdout);
  }
  tcdrain(1), reboot(RB_AUTOBOOT);
}
"""
"""The first process: runs each program, and then ends the emulator, which has no other way to restart."""

KERNEL_OPTIONS = (
    "console=ttyS0 loglevel=1 rdinit=/init reboot=triple panic=-1 mitigations=off nokaslr "
    # The clock counts instructions, not at the rate of the processor that is emulated.
    "tsc_early_khz=10000 tsc=reliable lapic=notscdeadline "
    # Linux does not start with what Bochs 2.7 makes of these.
    "noxsaves clearcpuid=pku,xsavec,smap,erms,fsrm "
    # They would take two thirds of the time.
    "cryptomgr.notests initcall_blacklist=load_system_certificate_list,trace_eval_init,init_kprobe_trace,cubictcp_register"
)

MACHINE = """
display_library: term
romimage: file={packages}/usr/share/bochs/BIOS-bochs-latest
vgaromimage: file={packages}/usr/share/bochs/VGABIOS-lgpl-latest
cpu: model=corei7_icelake_u, ips=10000000, reset_on_triple_fault=0
memory: guest=128, host=128
ata0-master: type=cdrom, path=disc.iso, status=inserted
boot: cdrom
sound: waveoutdrv=dummy
com1: enabled=1, mode=file, dev=printed
log: log
panic: action=fatal
"""


class NoEmulator(Exception):
    """The packages cannot be had on this machine; the text says why."""


def unpack_packages(directory: Path) -> None:
    """Download the packages and unpack them in `directory`; needs no root.

    Raises:
        NoEmulator: this is no Debian, or its packages cannot be reached.
    """
    if shutil.which("apt-get") is None:
        raise NoEmulator("needs packages of Debian")
    depends = subprocess.run(["apt-cache", "depends", KERNEL], capture_output=True, text=True, check=False).stdout
    kernel = re.search(r"Depends: (linux-image-\S+)", depends)
    packages = [*EMULATOR, *BOOT_LOADER, kernel[1] if kernel else KERNEL]
    directory.mkdir()
    command = ["apt-get", "download", *packages]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise NoEmulator(f"apt-get cannot download the emulator: {done.stderr.strip().splitlines()[-1]}")
    for package in directory.glob("*.deb"):
        subprocess.run(["dpkg", "-x", package, directory], check=True)


def run_on_emulated_pc(packages: Path, directory: Path, programs: dict[str, Path], data: Path) -> list[str]:
    """The lines that these static programs print, one after the other, and how each ended: `NAME ended with 0`.

    Each is called with a file of `data`, and the number 29. Takes a second for some 30 million instructions.
    """
    init = directory / "init"
    command = ["g++", "-static", "-x", "c++", "-", "-o", str(init)]
    subprocess.run(command, input=INIT, text=True, check=True)
    files = {"init": init, "data": data} | {f"test-{name}": program for name, program in programs.items()}
    disc = directory / "disc"
    disc.mkdir()
    (disc / "initrd").write_bytes(_cpio({name: path.read_bytes() for name, path in files.items()}))
    shutil.copy(next((packages / "boot").glob("vmlinuz-*")), disc / "linux")
    shutil.copy(packages / "usr/lib/ISOLINUX/isolinux.bin", disc)
    shutil.copy(packages / "usr/lib/syslinux/modules/bios/ldlinux.c32", disc)
    (disc / "isolinux.cfg").write_text(
        f"DEFAULT linux\nLABEL linux\nLINUX linux\nINITRD initrd\nAPPEND {KERNEL_OPTIONS}\n"
    )
    boot = ("-b", "isolinux.bin", "-c", "boot.cat", "-no-emul-boot", "-boot-load-size", "4", "-boot-info-table")
    command = [packages / "usr/bin/genisoimage", "-quiet", "-o", directory / "disc.iso", *boot, disc]
    subprocess.run(command, check=True)

    # Bochs ends if a path is long, as those of temporary directories are.
    (directory / "machine").write_text(MACHINE.format(packages=os.path.relpath(packages, directory)))
    (directory / "debugger").write_text("continue\n")
    libraries = packages / "usr/lib/x86_64-linux-gnu"
    plugins = str(libraries / "bochs" / "plugins")
    environment = {"LD_LIBRARY_PATH": f"{libraries}:{plugins}", "LTDL_LIBRARY_PATH": plugins, "TERM": "xterm"}
    emulator = [packages / "usr/bin/bochs-bin", "-q", "-f", "machine", "-rc", "debugger"]
    # `script` gives it a terminal, which it insists on.
    command = ["script", "-qc", shlex.join(map(str, emulator)), "/dev/null"]
    with subprocess.Popen(
        command, cwd=directory, env=os.environ | environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE
    ) as process:
        try:
            for line in process.stdout or ():
                print(line.decode(errors="replace"), end="")  # noqa: T201 - shown if the test fails
                if screen := re.search(rb'connected to screen "(.+)"', line):
                    threading.Thread(target=_drain, args=(screen[1],), daemon=True).start()
        finally:
            process.kill()
    lines = (directory / "printed").read_text(errors="replace").splitlines()
    return [line for line in lines if "] reboot: " not in line]  # Linux prints this at every log level


def _drain(screen: bytes) -> None:
    """Bochs redraws its screen by the real clock, and blocks after seven minutes if nothing reads it."""
    with suppress(OSError), os.fdopen(os.open(screen, os.O_RDONLY | os.O_NOCTTY), "rb") as terminal:
        terminal.read()


def _cpio(files: dict[str, bytes]) -> bytes:
    """An archive of executable files, as Linux unpacks it into its first file system."""
    archive = b""
    for number, (name, content) in enumerate([*files.items(), ("TRAILER!!!", b"")], start=1):
        mode = 0o100755 if content else 0
        fields = (number, mode, 0, 0, 1, 0, len(content), 0, 0, 0, 0, len(name) + 1, 0)
        head = b"070701" + b"".join(b"%08X" % field for field in fields) + name.encode() + b"\0"
        archive += head + bytes(-len(head) % 4) + content + bytes(-len(content) % 4)
    return archive
