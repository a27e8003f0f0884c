#!/bin/sh
# Installs meshinfer from this kit on Linux or macOS, without the internet and without root. Running it again updates it.
# This script only provides a Python; meshinfer/system/kit/installation.py does the rest.
#   sh install.sh [--no-models] [--no-keep] [--downgrade]
set -eu
# A laptop that serves the kit writes kit_address and kit_digest, the SHA-256 of kit.txt, before this script.
kit=${kit_address:-$(CDPATH='' cd -- "$(dirname -- "$0")" && pwd)}
data=${XDG_DATA_HOME:-$HOME/.local/share}
again="Write the kit again with \`meshinfer share --to FOLDER\`, which repairs it."

fail() {
    printf '%s\n' "$*" >&2
    exit 1
}

# Sets `system`, the name in the kit, and `title`.
identify() {
    case "$(uname -s) $(uname -m)" in
        "Linux x86_64") system=linux title="Linux on x86-64" ;;
        "Linux aarch64") system=linux-arm title="Linux on Arm" ;;
        Darwin*) # uname reports x86_64 in a terminal that runs under Rosetta
            [ "$(sysctl -n hw.optional.arm64 2>/dev/null)" = 1 ] || fail "meshinfer needs a Mac with Apple silicon. An Intel Mac can serve under Linux."
            system=macos title=macOS
            ;;
        MINGW* | MSYS* | CYGWIN*) fail "On Windows, double-click install.cmd." ;;
        *) fail "meshinfer does not run on $(uname -s) for $(uname -m) processors." ;;
    esac
}

# usage: fetch PATH [SHA256]
fetch() {
    target=$scratch/$1
    mkdir -p "${target%/*}"
    if [ -z "${kit_address:-}" ]; then
        [ -f "$kit/$1" ] || [ ! -f "$kit/install.sh" ] || fail "$kit/$1 is missing. $again"
        cat "$kit/$1" >"$target" || fail "$kit/$1 cannot be copied. Check the stick and the free space, and run this again."
    elif command -v curl >/dev/null 2>&1; then
        curl -fsSg --noproxy '*' -o "$target" "$kit/$1" || fail "The other laptop does not send $1. Run this again."
    else
        wget -q --no-proxy --tries=2 -O "$target" "$kit/$1" || fail "The other laptop does not send $1. Run this again."
    fi
    [ -z "${2:-}" ] || [ "$(digest_of <"$target")" = "$2" ] || fail "$kit/$1 is damaged. $again"
}

digest_of() { if command -v sha256sum >/dev/null 2>&1; then sha256sum; else shasum -a 256; fi | cut -c 1-64; }

# Sets `path` and `digest` to those of this system's file with the role $1.
find_file() {
    while read -r kind digest _ role systems path; do
        case "$kind $role ,$systems," in "file $1 "*",$system,"*) return ;; esac
    done <"$scratch/kit.txt"
    fail "This kit has nothing for $title. A laptop with internet adds it: meshinfer share --for $system --to FOLDER"
}

# Sets `python` to the kit's.
unpack_python() {
    find_file python
    folder=$pythons/python-$(printf %.12s "$digest")
    python=$folder/bin/python3
    fetch "$path" "$digest"
    if ! "$python" -I -c 'import ssl, venv' 2>/dev/null; then
        echo "Unpacking Python into $folder"
        mkdir "$scratch/python"
        tar -xzf "$scratch/$path" -C "$scratch/python" || fail "Python cannot be unpacked. Free some space in $data, and run this again."
        "$scratch/python/bin/python3" -I -c 'import ssl, venv' ||
            fail "The kit's Python does not run here. meshinfer needs macOS 14, or a Linux with glibc 2.35, such as Debian 12."
        rm -rf "$folder"
        mv "$scratch/python" "$folder"
    fi
}

# Sets `python` to this laptop's CPython of the minor version $1. MLX has no wheels for an Intel Python on macOS.
find_python() {
    for python in "${MESHINFER_PYTHON:-}" "python$1" python3 "/opt/homebrew/bin/python$1" \
        "/Library/Frameworks/Python.framework/Versions/$1/bin/python3" "$(uv python find --offline "$1" 2>/dev/null || :)" \
        "${PYENV_ROOT:-$HOME/.pyenv}/versions/$1".*/bin/python3 "$data/meshinfer-app/bin/python"; do
        "$python" -I -c 'import platform, ssl, sys, sysconfig, venv
sys.exit("%d.%d" % sys.version_info[:2] != sys.argv[1] or sys.implementation.name != "cpython"
         or bool(sysconfig.get_config_var("Py_GIL_DISABLED"))
         or (sys.platform, platform.machine()) == ("darwin", "x86_64"))' "$1" 2>/dev/null && return
    done
    fail "The other laptop's packages need Python $1, which this laptop does not have for its processor.
Install it, for example with \`uv python install $1\`, and run this again. Without internet, use a kit that brings
its own Python. \`meshinfer share --for all --to FOLDER\` makes one on a laptop that is online."
}

main() {
    identify
    pythons=$data/meshinfer-python
    mkdir -p "$pythons" || fail "$data cannot be written."
    find "$pythons" -maxdepth 1 -name 'tmp.*' -mtime +0 -exec rm -rf {} + # left by a killed installer
    scratch=$(mktemp -d "$pythons/tmp.XXXXXX") || fail "The disk of $data is full. Free some space, and run this again."
    trap 'rm -rf "$scratch"' EXIT
    trap 'exit 130' INT TERM HUP
    fetch kit.txt "${kit_digest:-}"
    [ "end $(sed '$d' "$scratch/kit.txt" | digest_of)" = "$(tail -n 1 "$scratch/kit.txt")" ] || fail "$kit/kit.txt is damaged. $again"

    find_file program
    fetch "$path" "$digest"
    wheel=$scratch/$path
    version=$(sed -n 's/^repacked //p' "$scratch/kit.txt")
    if [ -n "$version" ]; then find_python "$version"; else unpack_python; fi
    start='import sys; sys.path.insert(0, sys.argv.pop(1)); from meshinfer.system.kit.installation import main; main()'
    # With -S, the packages of this laptop's Python cannot hide the kit's.
    "$python" -I -S -c "$start" "$wheel" "$data/meshinfer-app" "$kit" "$scratch" "$@"
}

# One last line, so that nothing runs if the connection breaks before, and the shell reads no more from a removed stick.
main "$@"; exit
