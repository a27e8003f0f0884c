#!/bin/sh
# Installs meshinfer from the wheels of another laptop, without the internet and without root: into an environment of its
# own, with the command in ~/.local/bin. Running it again updates it. `meshinfer share` made this file.
set -eu
from=${from:-file://$(cd "$(dirname -- "$0")" && pwd)} # the other laptop writes its address before this line
built_for=PYTHON_VERSION
app=${XDG_DATA_HOME:-$HOME/.local/share}/meshinfer-app
replaced=$app/.meshinfer-replaced
command=$HOME/.local/bin/meshinfer

say() { printf '%s\n' "$*" >&2; }

# The wheels fit one minor version of CPython. MLX has none for an Intel Python on macOS.
fits() {
    "$1" -c 'import platform, sys, sysconfig, venv
sys.exit("%d.%d" % sys.version_info[:2] != sys.argv[1] or sys.implementation.name != "cpython"
         or bool(sysconfig.get_config_var("Py_GIL_DISABLED"))
         or (sys.platform, platform.machine()) == ("darwin", "x86_64"))' "$built_for" 2>/dev/null
}

find_python() {
    for candidate in "${MESHINFER_PYTHON:-}" "python$built_for" python3 "/opt/homebrew/bin/python$built_for" \
        "/Library/Frameworks/Python.framework/Versions/$built_for/bin/python3" \
        "$(uv python find --offline "$built_for" 2>/dev/null || true)" \
        "${PYENV_ROOT:-$HOME/.pyenv}/versions/$built_for".*/bin/python3 "$app/bin/python"; do
        if fits "$candidate"; then
            printf '%s' "$candidate"
            return
        fi
    done
    say "The other laptop's packages need Python $built_for, which this laptop does not have for its processor."
    say "Install it, for example with \`uv python install $built_for\`, and run this again."
    exit 1
}

# Replaces only the packages and the links to Python, because the user may have put other files beside them.
make_environment() {
    # Python records the command below in pyvenv.cfg.
    if [ -n "$(ls -A "$app/" 2>/dev/null)" ] && ! grep -qs -e '-m venv .*--without-pip' "$app/pyvenv.cfg"; then
        say "meshinfer did not make $app, so it stays as it is. Move it away, and run this again."
        exit 1
    fi
    case $(command -v "$python") in
        "$app"/*) python=$("$python" -c 'import os, sys; print(os.path.realpath(sys.executable))') ;;
    esac
    # The old packages stay until their extras are restored, also if this run fails.
    if [ -d "$app/lib" ] && [ ! -e "$replaced" ]; then mv "$app/lib" "$replaced"; fi
    rm -rf "${app:?}/lib"
    rm -f "$app/bin/python" "$app/bin/python3" "$app"/bin/python3.[0-9]*
    "$python" -m venv --without-pip "$app"
}

main() {
    python=$(find_python)
    scratch=$(mktemp -d)
    trap 'rm -rf "$scratch"' EXIT
    # The wheels are fetched by a Python program, because a laptop may have neither curl nor wget.
    "$python" -c 'import sys, urllib.request as web
exec(web.build_opener(web.ProxyHandler({})).open(sys.argv[1] + "/fetch.py").read())' "$from" "$scratch" "$built_for"
    say "Installing in $app …"
    # An upgrade of the system can change the Python behind the environment's link.
    if ! { fits "$app/bin/python" && [ -d "$app/lib/python$built_for" ]; }; then make_environment; fi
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
    if [ -d "$replaced" ]; then
        PIP_NO_INDEX=1 PIP_FIND_LINKS=$scratch "$app/bin/python" -P -m meshinfer.cli.updating restore "$replaced" &&
            rm -rf "$replaced"
    fi
    "$app/bin/python" -P -m meshinfer.cli.updating kernels || : # for an earlier installation's llama.cpp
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
    "$app/bin/python" -P -m meshinfer.cli.updating apply || say "Start the agent with:   $command restart"
    case ":$PATH:" in *":${command%/*}:"*) command=meshinfer ;; esac
    say "$("$python" -c 'import json, sys; print(json.loads(sys.argv[1])["slow_because"] or "The engine is ready.")' "$engine")"
    say "Installed. Now type the join code that \`meshinfer invite\` shows on the other laptop:"
    say "    $command join CODE"
    say "    $command up"
}

main # the last line, so that nothing runs if the connection breaks before
