#!/bin/sh
# Installs meshinfer from the wheels of another laptop, without the internet and without root: into an environment of its
# own, with the command in ~/.local/bin. Running it again updates it. `meshinfer share` made this file.
set -eu
from=${from:-file://$(cd "$(dirname -- "$0")" && pwd)} # the other laptop writes its address before this line
built_for=PYTHON_VERSION
app=${XDG_DATA_HOME:-$HOME/.local/share}/meshinfer-app
command=$HOME/.local/bin/meshinfer

say() { printf '%s\n' "$*" >&2; }

# The Python for which the wheels were built comes first: some fit no other.
find_python() {
    # MLX has no wheel for an Intel Python on macOS.
    fits='import platform, sys, venv
sys.exit(sys.version_info < (3, 11) or (sys.platform, platform.machine()) == ("darwin", "x86_64"))'
    for candidate in "python$built_for" "$(uv python find --offline "$built_for" 2>/dev/null || true)" \
        python3 python3.11 python3.12 python3.13 python3.14 /opt/homebrew/bin/python3.1[1-9]; do
        if [ -n "$candidate" ] && "$candidate" -c "$fits" 2>/dev/null; then
            printf '%s' "$candidate"
            return
        fi
    done
    say "This laptop has no Python 3.11 or newer for its processor. It needs Python $built_for, as the other laptop has."
    exit 1
}

main() {
    python=$(find_python)
    scratch=$(mktemp -d)
    trap 'rm -rf "$scratch"' EXIT
    # The wheels are fetched by a Python program, because a laptop may have neither curl nor wget.
    "$python" -c 'import sys, urllib.request as web
exec(web.build_opener(web.ProxyHandler({})).open(sys.argv[1] + "/fetch.py").read())' "$from" "$scratch" "$built_for"
    say "Installing in $app …"
    [ -x "$app/bin/python" ] || "$python" -m venv --without-pip "$app"
    pip=$(ls "$scratch"/pip-*.whl)
    install() { "$app/bin/python" "$pip/pip" --disable-pip-version-check --quiet install --no-cache-dir \
        --no-index --find-links "$scratch" "$@"; }
    install --upgrade meshinfer pip # pip installs extras later
    install --force-reinstall --no-deps meshinfer # the same version can have other files
    # Loads the largest libraries, and prepares the CPU kernels that came along.
    "$app/bin/python" -c 'import meshinfer.transport.libp2p' &&
        engine=$("$app/bin/python" -P -m meshinfer.runner accelerator) || {
        say "A library of this system is missing (see above). Its packages are on the installation medium of the system."
        exit 1
    }
    # The other laptop's llama.cpp may be built for another GPU or processor. An earlier installation's build stays.
    for wheel in "$scratch"/llama_cpp_python-*.whl; do
        if [ -f "$wheel" ] && ! "$app/bin/python" -c 'import sys; from meshinfer.models.formats import extras
sys.exit(extras.LLAMA not in extras.installed_extras())'; then
            PIP_NO_INDEX=1 PIP_FIND_LINKS=$scratch "$app/bin/meshinfer" engine install --wheel "$wheel" || say "Going on without it."
        fi
    done

    if [ -e "$command" ] && [ ! -L "$command" ]; then
        command=$app/bin/meshinfer
    else
        mkdir -p "${command%/*}" && ln -sf "$app/bin/meshinfer" "$command"
    fi
    "$command" version
    case ":$PATH:" in *":${command%/*}:"*) command=meshinfer ;; esac
    say "$("$python" -c 'import json, sys; print(json.loads(sys.argv[1])["slow_because"] or "The engine is ready.")' "$engine")"
    say "Installed. Now type the join code that \`meshinfer invite\` shows on the other laptop:"
    say "    $command join CODE"
    say "    $command up"
}

main # the last line, so that nothing runs if the connection breaks before
