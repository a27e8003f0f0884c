# shellcheck shell=sh
# The checkout's own virtual environment: made when it is missing, completed when it is behind.
#
# Sourced by demo, test and check, which call `environment runtime` or `environment dev` and then
# use "$PYTHON". They ask separately for what takes minutes: `provide_kernels` and the other `provide_…`.
# Plain POSIX sh: it must run on a machine that has Python and nothing of ours.
#
# A stamp in the environment names what it was made from (this folder, the Python, the requirements),
# so that a second run costs one comparison and not a conversation with a package index. The machine's
# own configuration of pip (mirrors, certificates, caches) stays in force, except for where it installs.
#
#   MESHINFER_VENV           another place for the environment than .venv (on macOS: see _default_venv)
#   MESHINFER_PYTHON         the Python to make it with, instead of the first fitting one
#   MESHINFER_FETCH_PYTHON   yes or no: the reply to the offer to download a Python

say() { printf '%s\n' "$*" >&2; }

system=$(uname -s)

# In a terminal that runs under Rosetta, every Python would start as an Intel program.
if [ "$system" = Darwin ] && [ "$(sysctl -n sysctl.proc_translated 2>/dev/null)" = 1 ]; then
    exec arch -arm64 /bin/sh "$0" "$@"
fi

# --- Python ------------------------------------------------------------------------------------

# The Pythons for which scripts/check-wheels finds all wheels.
_is_supported() {
    "$1" -c 'import sys, sysconfig
sys.exit(not (3, 14) <= sys.version_info < (3, 16) or sys.implementation.name != "cpython"
         or bool(sysconfig.get_config_var("Py_GIL_DISABLED")))' >/dev/null 2>&1
}

# MLX has no wheel for an Intel Python on macOS, such as that of a Homebrew or Anaconda migrated from an older Mac.
_fits() {
    _is_supported "$1" && { [ "$system" != Darwin ] || [ "$("$1" -c 'import platform; print(platform.machine())')" = arm64 ]; }
}

# Without a terminal, the reply is no.
_may_fetch() {
    reply=${MESHINFER_FETCH_PYTHON:-}
    if [ -z "$reply" ] && [ -t 0 ]; then
        printf '%s [y/N] ' "$1" >&2
        read -r reply || return 1
    fi
    case "$reply" in [yY] | [yY][eE][sS]) return 0 ;; *) return 1 ;; esac
}

# Prints the path of a Python that uv downloads. A uv that is fetched for this is deleted again, and the PATH stays as it is.
_fetch_python() (
    if uv=$(command -v uv); then
        _may_fetch "Download Python 3.15 with uv?" || exit 1
    else
        url=https://astral.sh/uv/install.sh
        _may_fetch "Run $url to get uv, and download Python 3.15 with it?" || exit 1
        scratch=$(mktemp -d) || exit 1
        trap 'rm -rf "$scratch"' EXIT
        if command -v curl >/dev/null 2>&1; then curl -fsSL "$url"; else wget -nv -O - "$url"; fi >"$scratch/install.sh" || exit 1
        UV_INSTALL_DIR=$scratch UV_UNMANAGED_INSTALL=$scratch sh "$scratch/install.sh" >&2 || exit 1
        uv=$scratch/uv
    fi
    # A uv for Intel processors would take a Python for them.
    if [ "$system" = Darwin ]; then request=cpython-3.15-macos-aarch64-none; else request=3.15; fi
    UV_PYTHON_INSTALL_BIN=0 "$uv" python install "$request" >&2 &&
        "$uv" python find --system --no-project "$request"
)

_find_python() {
    if [ -n "${MESHINFER_PYTHON:-}" ]; then
        set -- "$MESHINFER_PYTHON"
    else
        set -- python3.15 python3 python3.14
        if [ "$system" = Darwin ]; then # these may come after an Intel Python on the PATH
            set -- "$@" /opt/homebrew/bin/python3.1[4-9] /Library/Frameworks/Python.framework/Versions/3.1*/bin/python3
        fi
        set -- "$@" "${PYENV_ROOT:-$HOME/.pyenv}"/versions/3.*/bin/python3 \
            "${UV_PYTHON_INSTALL_DIR:-${XDG_DATA_HOME:-$HOME/.local/share}/uv/python}"/cpython-3.*/bin/python3
    fi
    found=$("${MESHINFER_PYTHON:-python3}" --version 2>/dev/null || echo none) needed="CPython 3.15 or 3.14, not free-threaded"
    for candidate in "$@"; do
        if _fits "$candidate"; then
            command -v "$candidate"
            return
        elif _is_supported "$candidate"; then
            found="$(command -v "$candidate"), which is for Intel processors" needed="a Python for Apple silicon"
        fi
    done
    say "meshinfer needs $needed; found: $found."
    if [ -n "${MESHINFER_PYTHON:-}" ]; then
        say "Set MESHINFER_PYTHON to another Python, or unset it."
        return 1
    fi
    if _fetch_python; then return; fi
    say "To download one with uv (astral.sh):   MESHINFER_FETCH_PYTHON=yes $0"
    say "To use one that is not on the PATH:    MESHINFER_PYTHON=/path/to/python3 $0"
    case "$system" in
        Darwin) say "Or install Python 3.15 from python.org, or with:   /opt/homebrew/bin/brew install python@3.15" ;;
        *) say "Or install python3.15 with your package manager, if it has that version." ;;
    esac
    return 1
}

# --- the system's packages ---------------------------------------------------------------------

# Install system packages where nobody has to be asked, else say exactly what to run.
# usage: _install_system WHAT-FOR  APT-PACKAGES  [DNF-PACKAGES  PACMAN-PACKAGES]
_install_system() {
    if command -v apt-get >/dev/null 2>&1; then
        refresh="apt-get update -q" install="apt-get install -y -q --no-install-recommends $2"
    elif [ $# -gt 2 ] && command -v dnf >/dev/null 2>&1; then
        refresh="true" install="dnf install -y -q $3"
    elif [ $# -gt 2 ] && command -v pacman >/dev/null 2>&1; then
        refresh="pacman -Sy" install="pacman -S --noconfirm --needed $4"
    else
        say "Missing: $1."
        say "Install with your package manager what Debian calls:   $2"
        return 1
    fi
    if [ "$(id -u)" = 0 ]; then
        as_root=""
    elif command -v sudo >/dev/null 2>&1 && sudo -n true 2>/dev/null; then
        as_root="sudo -n" # fails rather than asks
    else
        say "Missing: $1. Run this once, as root, then start again:"
        if [ "$refresh" = true ]; then say "    $install"; else say "    $refresh && $install"; fi
        return 1
    fi
    say "Installing $1: $install"
    # Debian's packages ask questions on install unless told not to. Words are meant to split.
    # shellcheck disable=SC2086
    if ! { $as_root $refresh && $as_root env DEBIAN_FRONTEND=noninteractive $install; } >"$log" 2>&1 </dev/null; then
        tail -n 20 "$log" >&2
        say "That failed. Missing: $1."
        return 1
    fi
}

# Said here, since pip would only say "no matching distribution".
_check_linux() {
    if ! getconf GNU_LIBC_VERSION >/dev/null 2>&1; then
        say "MLX, the engine, is published for Linux systems with glibc 2.35 or newer; this one has another C library."
        say "Use Debian 12, Ubuntu 22.04, Fedora 36 or newer (a container will do)."
        return 1
    fi
}

# All that the system has to have before pip can do the rest: named, and installed, in one go.
# usage: _prepare_linux PYTHON
_prepare_linux() {
    if ! "$1" -c 'import ensurepip, venv' >/dev/null 2>&1; then
        version=$("$1" -c 'import sys; print("%d.%d" % sys.version_info[:2])')
        _install_system "Python's venv module" "python$version-venv" python3 python || return 1
    fi
    # Compiles the CPU kernels. Without it everything works, ten times slower on a CPU.
    if ! command -v g++ >/dev/null 2>&1; then
        _install_system "a C++ compiler (for fast models without a GPU)" g++ gcc-c++ gcc || say "Going on without it."
    fi
}

# Said here, since pip would only say "no matching distribution".
_check_mac() {
    if [ "$(uname -m)" != arm64 ]; then
        say "MLX, the engine, needs a Mac with Apple silicon; this one has an Intel processor. It can serve under Linux."
        return 1
    fi
    release=$(sw_vers -productVersion)
    if [ "${release%%.*}" -lt 14 ]; then
        say "MLX, the engine, needs macOS 14 or newer; this Mac has $release. Update it in System Settings."
        return 1
    fi
}

# The tests of the page need a Chromium. Without one they are skipped.
provide_browser() {
    for program in chromium-headless-shell chromium chromium-browser google-chrome google-chrome-stable; do
        if command -v "$program" >/dev/null 2>&1; then return; fi
    done
    if [ "$system" = Linux ]; then
        log=$(mktemp) || return 1
        browser=chromium
        # Ubuntu has no package of the headless shell, which is smaller and faster than the whole browser.
        if grep -qsx ID=debian /etc/os-release; then browser=chromium-headless-shell; fi
        _install_system "Chromium (for the tests of the page)" "$browser fonts-dejavu-core" chromium chromium ||
            say "Going on without it."
        rm -f "$log"
    fi
}

# The tests of PDF files print Arabic, Hebrew, Japanese and Korean. Without the fonts they are skipped. macOS has them.
provide_fonts() {
    if [ "$system" != Linux ] || { _has_font ar && _has_font he && _has_font ja && _has_font ko; }; then return; fi
    log=$(mktemp) || return 1
    _install_system "fonts (for the tests of PDF files)" "fontconfig fonts-dejavu-core fonts-noto-cjk" \
        "fontconfig dejavu-sans-fonts google-noto-sans-cjk-fonts" "fontconfig ttf-dejavu noto-fonts-cjk" ||
        say "Going on without them."
    rm -f "$log"
}

_has_font() { [ -n "$(fc-list ":lang=$1" file 2>/dev/null)" ]; }

# --- the environment ---------------------------------------------------------------------------

# In Desktop and Documents, iCloud marks all files below a dot-folder as hidden. Python skips a hidden .pth file, on which
# the editable installation depends. So a Mac keeps the environment outside the checkout, and .venv links to it.
_default_venv() {
    if [ "$system" = Darwin ]; then
        printf '%s\n' "$HOME/Library/meshinfer/venv-$(printf %s "$root" | cksum | cut -d ' ' -f 1)"
    else
        printf '%s\n' "$root/.venv"
    fi
}

_stamp_text() {
    # __init__.py has the version, which the installation records.
    sources=$(cd "$root" && cat pyproject.toml requirements-dev.txt meshinfer/system/requirements.txt meshinfer/__init__.py | cksum)
    printf '%s %s %s\n' "$root" "$("$PYTHON" -V 2>&1)" "$sources"
}

# A stamp outlives a lost .pth file, and `git clean -X`, which deletes the bundled libraries.
_is_whole() {
    [ -d "$root/meshinfer/_vendor/libp2p" ] && [ -f "$root/meshinfer/api/web/vendor/preact.js" ] &&
        "$PYTHON" -I -c 'import meshinfer' 2>/dev/null
}

# pip into this environment, also where it is told to install elsewhere for this user.
_pip() {
    env -u PIP_TARGET -u PIP_PREFIX -u PIP_ROOT -u PIP_PYTHON -u PYTHONPATH -u PYTHONHOME PIP_USER=0 \
        "$PYTHON" -m pip --disable-pip-version-check "$@"
}

_has_chosen_python() { [ -z "${MESHINFER_PYTHON:-}" ] || [ "$("$MESHINFER_PYTHON" -V 2>&1)" = "$("$PYTHON" -V 2>&1)" ]; }

_is_usable() { { _has_chosen_python && _fits "$PYTHON" && "$PYTHON" -m pip --version; } >/dev/null 2>&1; }

# Whether these scripts made the environment. A stamp does not prove that: they also install into a user's own one.
_is_ours() { [ -f "$venv/.meshinfer-made" ]; }

_is_vacant() {
    for entry in "$venv"/* "$venv"/.*; do
        case ${entry##*/} in . | .. | .DS_Store | lost+found) continue ;; esac
        if [ -e "$entry" ] || [ -L "$entry" ]; then return 1; fi
    done
    [ ! -e "$venv" ] || { [ -d "$venv" ] && [ -r "$venv" ]; }
}

# Replaces only the packages and the links to Python, because the user may have put other files beside them.
_make_venv() {
    say "Making a virtual environment in $venv with $("$base" --version)"
    mkdir -p "$venv" && : >"$venv/.meshinfer-made" || return 1
    if [ "${base%/*}" -ef "$venv/bin" ]; then # the environment is activated
        base=$("$base" -c 'import os, sys; print(os.path.realpath(sys.executable))') || return 1
    fi
    # The old packages stay until their extras are restored, also if this run fails.
    if [ -d "$venv/lib" ] && [ ! -e "$replaced" ]; then mv "$venv/lib" "$replaced" || return 1; fi
    rm -rf "${venv:?}/lib" &&
        rm -f "$venv/.meshinfer-runtime" "$venv/.meshinfer-dev" "$PYTHON" "${PYTHON}3" "$PYTHON"3.[0-9]* &&
        "$base" -m venv "$venv"
}

_is_current() {
    for kind in "$@"; do
        if [ -x "$venv/bin/python" ] && [ "$(cat "$venv/.meshinfer-$kind" 2>/dev/null)" = "$(_stamp_text)" ]; then
            _has_chosen_python && _is_whole
            return
        fi
    done
    return 1
}

# usage: _install runtime|dev
_install() {
    if [ "$1" = dev ]; then lock=requirements-dev.txt; else lock=meshinfer/system/requirements.txt; fi
    "$PYTHON" -I "$root/meshinfer/system/locked_install.py" --lock "$root/$lock" --editable "$root"
}

# A GPU that fails must not end the installation: the agent then takes the CPU, and says why.
# uv writes no bytecode. These imports write that of the modules in use, which are a tenth of all.
_load_libraries() (
    unset PYTHONDONTWRITEBYTECODE
    export MESHINFER_KERNELS=off
    "$PYTHON" -P -c 'import meshinfer.transport.libp2p, meshinfer.agent.main, meshinfer.cli.app, meshinfer.text.model' &
    "$PYTHON" -P -m meshinfer.runner accelerator || CUDA_VISIBLE_DEVICES='' "$PYTHON" -P -m meshinfer.runner accelerator || exit 1
    wait $!
)

# Compiles the CPU kernels if this machine lacks them. Without them, everything still works.
provide_kernels() {
    "$PYTHON" -P -m meshinfer.engine.mlx.cpu || :
    "$PYTHON" -P -m meshinfer.engine.llama.cpu || : # if llama.cpp is installed; otherwise each agent would start this
}

# Installs llama.cpp from a prebuilt wheel, or compiles it if there is none. Either stays in meshinfer's cache directory.
# CI always takes the source package, whose hash is pinned.
provide_llama() {
    if "$PYTHON" -P -c 'from meshinfer.models.formats.extras import *; raise SystemExit(LLAMA not in installed_extras())'; then
        "$PYTHON" -P -m meshinfer.engine.llama.cpu || :
        return
    fi
    "$PYTHON" -P -m meshinfer engine install ${CI:+--compile} --backend cpu --home "$venv/no-agent" >&2
}

# For scripts that need only uv.   →   uv is the one on the PATH, or one from the package index in build/uv
provide_uv() {
    uv=$(command -v uv || echo "$root/build/uv/bin/uv")
    if [ ! -x "$uv" ]; then
        base=$(_find_python) && "$base" -m venv "$root/build/uv" && (PYTHON=$root/build/uv/bin/python && _pip install --quiet uv)
    fi
}

# usage: environment runtime|dev   →   PYTHON is the environment's interpreter
environment() {
    root=$(CDPATH='' cd -- "$(dirname -- "$0")/.." && pwd -P)
    venv=${MESHINFER_VENV:-$(_default_venv)}
    PYTHON=$venv/bin/python
    export PYTHON
    # What suffices for the tests suffices for the demo.
    if [ "$1" = dev ]; then wanted="dev"; else wanted="dev runtime"; fi
    # shellcheck disable=SC2086
    if _is_current $wanted; then return; fi

    if [ "$system" = Darwin ]; then _check_mac || return 1; fi
    if [ "$system" = Linux ]; then _check_linux || return 1; fi
    if _is_usable; then
        base=""
    elif _is_ours || _is_vacant; then
        base=$(_find_python) || return 1
    else
        say "$venv has no suitable Python with pip, and meshinfer did not make it, so it stays as it is."
        say "Move it away, or set MESHINFER_VENV to a new folder, such as ${venv%/}/meshinfer."
        return 1
    fi
    log=$(mktemp) || return 1
    trap 'rm -f "$log"' EXIT
    if [ "$system" = Linux ]; then _prepare_linux "${base:-$PYTHON}" || return 1; fi
    replaced=$venv/.meshinfer-replaced
    if [ -n "$base" ]; then _make_venv || return 1; fi
    if [ -z "${MESHINFER_VENV:-}" ] && [ "$venv" != "$root/.venv" ]; then
        if [ -L "$root/.venv" ] || [ ! -e "$root/.venv" ]; then ln -sfn "$venv" "$root/.venv"; fi
    fi
    say "Installing meshinfer and what it needs"
    _install "$1" || return 1
    say "Checking that the libraries load (about ten seconds)"
    if ! _load_libraries >"$log" 2>&1; then
        tail -n 20 "$log" >&2
        return 1
    fi
    if [ -d "$replaced" ]; then "$PYTHON" -P -m meshinfer.cli.updating restore "$replaced" && rm -rf "$replaced"; fi
    _stamp_text >"$venv/.meshinfer-$1"
    rm -f "$log"
}
