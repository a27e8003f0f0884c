# Installs meshinfer for this user, in Windows PowerShell 5.1 or PowerShell 7. Running it again updates it.
# This file finds or fetches Python; meshinfer/system/windows/installation.py does the rest.
#
# It installs the wheel of a release that lies beside it, or otherwise the clone that holds it:
#   powershell -ExecutionPolicy Bypass -File scripts\install.ps1
#
#   MESHINFER_PYTHON         the Python to use, instead of the newest that fits
#   MESHINFER_FETCH_PYTHON   yes or no: the reply to the offer to download a Python
#
# Keep it ASCII: Windows PowerShell reads it in the system's code page.
$ErrorActionPreference = 'Stop'
$Download = @{
    Version = '3.15'
    Url     = 'https://api.nuget.org/v3-flatcontainer/python/3.15.0/python.3.15.0.nupkg'
    Sha256  = '2f59399a704f1b7078606eca622992021fa4521058e25fdd09e55f8533f2a12e'
}
$policy = Get-ItemProperty 'HKLM:\SYSTEM\CurrentControlSet\Control\CI\Policy' -ErrorAction SilentlyContinue
$mayBlock = $policy.VerifiedAndReputablePolicyState -eq 1 # Smart App Control
$needs = if ($mayBlock) { '' } else { 'meshinfer needs Windows 10 or 11 on x64, or Windows 11 on Arm.' }

# The version of a Python that fits, or nothing. The Store's Python would hide its files in AppData from other programs.
function Get-FittingVersion([string]$Python) {
    $ErrorActionPreference = 'Continue' # Windows PowerShell takes a program's standard error for an error
    $probe = "import ensurepip, ssl, sys, sysconfig, venv; assert sysconfig.get_platform() == 'win-amd64'; " +
        "assert (3, 14) <= sys.version_info < (3, 16) and not sysconfig.get_config_var('Py_GIL_DISABLED'); " +
        "assert 'WindowsApps' not in sys.base_prefix; print(*sys.version_info[:2], sep='.')"
    try { $version = & $Python -I -c $probe 2>$null } catch { return }
    if ("$version" -match '^\d+\.\d+$') { [version]$version }
}

function Get-InstalledPythons([string]$App) {
    Get-ChildItem -LiteralPath $App -Filter 'python-*' -ErrorAction SilentlyContinue |
        ForEach-Object { Join-Path $_.FullName 'python.exe' }
    foreach ($key in 'HKCU:\Software\Python\PythonCore', 'HKLM:\Software\Python\PythonCore') {
        Get-ItemProperty "$key\*\InstallPath" -ErrorAction SilentlyContinue | ForEach-Object { $_.ExecutablePath }
    }
    Get-Command python.exe -CommandType Application -All -ErrorAction SilentlyContinue | ForEach-Object { $_.Path }
}

function Find-Python([string]$App) {
    if ($env:MESHINFER_PYTHON) {
        if (Get-FittingVersion $env:MESHINFER_PYTHON) { return $env:MESHINFER_PYTHON }
        throw "MESHINFER_PYTHON is $env:MESHINFER_PYTHON, which is not Python 3.15 or 3.14 for x64."
    }
    # The Python of the previous installation, so that its packages can stay.
    $previous = Get-Content -LiteralPath (Join-Path $App 'env/pyvenv.cfg') -Encoding UTF8 -ErrorAction SilentlyContinue |
        Where-Object { $_ -like 'home = *' } | ForEach-Object { [IO.Path]::Combine($_.Substring(7), 'python.exe') }
    if ($previous -and (Get-FittingVersion $previous)) { return $previous }
    # The aliases in WindowsApps open the Store.
    Get-InstalledPythons $App | Where-Object { $_ -and $_ -notmatch 'WindowsApps' } |
        ForEach-Object { [pscustomobject]@{ Path = $_; Version = Get-FittingVersion $_ } } |
        Where-Object { $_.Version } | Sort-Object Version | Select-Object -Last 1 -ExpandProperty Path
}

function Save-Download([string]$Source, [string]$Target) {
    $web = New-Object Net.WebClient
    try {
        if ($web.Proxy) { $web.Proxy.Credentials = [Net.CredentialCache]::DefaultNetworkCredentials }
        $web.DownloadFile($Source, $Target)
    } catch {
        throw "$Source cannot be downloaded: $($_.Exception.GetBaseException().Message)"
    } finally { $web.Dispose() }
}

# Unpacks the files below a folder of an archive. python.exe comes last, so that half a Python is never found.
function Expand-Folder([string]$Archive, [string]$Folder, [string]$Target) {
    Add-Type -AssemblyName System.IO.Compression.FileSystem
    $zip = [IO.Compression.ZipFile]::OpenRead($Archive)
    try {
        $entries = $zip.Entries | Where-Object { $_.Name -and $_.FullName.StartsWith($Folder) }
        foreach ($entry in $entries | Sort-Object { $_.Name -eq 'python.exe' }) {
            $file = [IO.Path]::Combine($Target, $entry.FullName.Substring($Folder.Length))
            $null = [IO.Directory]::CreateDirectory([IO.Path]::GetDirectoryName($file))
            [IO.Compression.ZipFileExtensions]::ExtractToFile($entry, $file, $true)
        }
    } finally { $zip.Dispose() }
}

# Without a terminal, the reply is yes: unattended installations rely on that.
function Confirm-Download {
    $reply, $lack = $env:MESHINFER_FETCH_PYTHON, 'This laptop has no Python 3.15 or 3.14 for x64.'
    if (-not $reply -and -not [Console]::IsInputRedirected) {
        try { $reply = Read-Host "$lack Download Python $($Download.Version) from nuget.org? [Y/n]" } catch { $reply = 'yes' }
    }
    if ("$reply" -notmatch '^(y|yes|)$') {
        throw "$lack Install Python $($Download.Version) from python.org, or set MESHINFER_FETCH_PYTHON to yes."
    }
}

# A Python for meshinfer alone, without an installer: the Python project's package on nuget.org.
function Install-Python([string]$App, [string]$Scratch) {
    $archive, $folder = (Join-Path $Scratch 'python.zip'), (Join-Path $App "python-$($Download.Version)")
    Confirm-Download
    Write-Host "Fetching Python $($Download.Version) into $folder"
    $protocols = [Net.ServicePointManager]::SecurityProtocol # 0 leaves the choice to Windows
    if ([int]$protocols) { [Net.ServicePointManager]::SecurityProtocol = $protocols -bor [Net.SecurityProtocolType]::Tls12 }
    $remedy = 'Install Python 3.15 from python.org, then run this again.'
    try { Save-Download $Download.Url $archive } catch { throw "$_ $remedy" }
    $digest = [Security.Cryptography.SHA256]::Create().ComputeHash([IO.File]::ReadAllBytes($archive))
    if ([BitConverter]::ToString($digest).Replace('-', '') -ne $Download.Sha256) {
        throw "$($Download.Url) does not have the expected hash. $remedy"
    }
    Expand-Folder $archive 'tools/' $folder
    $python = Join-Path $folder 'python.exe'
    if (-not (Get-FittingVersion $python)) {
        throw "$python does not run here. $needs"
    }
    $python
}

# The program that installs, and what it installs from.
function Get-Installation([string]$Scratch) {
    # The newest release. Its wheel for Windows is preferred, because that has compiled CPU kernels.
    $wheels = @(Get-ChildItem -LiteralPath $PSScriptRoot -Filter 'meshinfer-*.whl' | Where-Object { $_.Name -match '-(any|win_amd64)\.whl$' })
    $newest = $wheels | Sort-Object LastWriteTime | Select-Object -Last 1
    if (-not $newest) {
        # Without a final backslash, which Windows PowerShell would turn into a quote in a program's arguments.
        $clone = [IO.Path]::GetDirectoryName($PSScriptRoot) -replace '\\$', '\.'
        $inClone = [IO.Path]::Combine($clone, 'meshinfer/system/windows/installation.py')
        if ([IO.File]::Exists($inClone)) { return $inClone, $clone }
        throw "There is no meshinfer-VERSION-py3-none-win_amd64.whl in $PSScriptRoot. Put it there, from the same release."
    }
    $wheel = $wheels | Where-Object { $_.Name -eq $newest.Name.Replace('-any.whl', '-win_amd64.whl') }
    if (-not $wheel) { $wheel = $newest }
    Expand-Folder $wheel.FullName 'meshinfer/system/windows/' $Scratch
    (Join-Path $Scratch 'installation.py'), $wheel.FullName
}

$scratch, $failed = (Join-Path ([IO.Path]::GetTempPath()) "meshinfer-$([IO.Path]::GetRandomFileName())"), $true
try {
    if ($env:OS -ne 'Windows_NT') { throw 'This installer is for Windows.' }
    $app = Join-Path $env:LOCALAPPDATA 'Programs/meshinfer'
    $null = [IO.Directory]::CreateDirectory($scratch)
    $program, $source = Get-Installation $scratch
    $python = Find-Python $app
    if (-not $python) { $python = Install-Python $app $scratch }
    $ErrorActionPreference = 'Continue'
    & $python -I $program $app $source
    $failed = $LASTEXITCODE -ne 0
    $commands = Join-Path $app 'bin'
    if (-not $failed -and ($env:Path -split ';') -notcontains $commands) { $env:Path += ";$commands" } # for this terminal
} catch {
    Write-Host $_.Exception.Message -ForegroundColor Red
} finally {
    Remove-Item -LiteralPath $scratch -Recurse -Force -ErrorAction SilentlyContinue
}
if ($mayBlock) { # also after a success, because it may block the new meshinfer.exe
    Write-Host ('Smart App Control is on, and may block the unsigned programs of meshinfer. If one does not start, ' +
        'switch it off in Windows Security, under App & browser control, and run this again.') -ForegroundColor Yellow
}
exit [int]$failed
