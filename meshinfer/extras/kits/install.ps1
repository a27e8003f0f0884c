# Installs meshinfer from this kit on Windows, without the internet and without an administrator. Running it again updates
# it. This script only unpacks the kit's Python; meshinfer/system/kit/installation.py does the rest.
#   install.cmd [--no-models] [--no-keep] [--downgrade]
#
# It runs in Windows PowerShell 5.1 and PowerShell 7. Keep it ASCII: the former reads it in the system's code page.
# A laptop that serves the kit writes $KitAddress and $KitDigest, the SHA-256 of kit.txt, before this script.
$ErrorActionPreference = 'Stop'
$kit = if ($KitAddress) { $KitAddress } else { $PSScriptRoot }
$again = 'Write the kit again with `meshinfer share --to FOLDER`, which repairs it.'
$policy = Get-ItemProperty 'HKLM:\SYSTEM\CurrentControlSet\Control\CI\Policy' -ErrorAction SilentlyContinue
$mayBlock = $policy.VerifiedAndReputablePolicyState -eq 1 # Smart App Control
$needs = if ($mayBlock) { '' } else { 'meshinfer needs Windows 10 or 11 on x64, or Windows 11 on Arm.' }

function Get-Digest([byte[]]$Content) {
    [BitConverter]::ToString([Security.Cryptography.SHA256]::Create().ComputeHash($Content)).Replace('-', '').ToLower()
}

# Returns the path of the copy.
function Copy-KitFile([string]$Path, [string]$Digest) {
    $source = if ($KitAddress) { "$kit/$Path" } else { [IO.Path]::GetFullPath([IO.Path]::Combine($kit, $Path)) }
    if (-not $KitAddress -and -not [IO.File]::Exists($source) -and [IO.File]::Exists($PSCommandPath)) {
        throw "$source is missing. $again"
    }
    $web = New-Object Net.WebClient
    $web.Proxy = $null # the other laptop is in the local network
    try {
        if ($KitAddress) { $content = $web.DownloadData($source) } else { $content = [IO.File]::ReadAllBytes($source) }
    } catch {
        throw "$source cannot be read: $($_.Exception.GetBaseException().Message) Check the stick or the network, and run this again."
    } finally { $web.Dispose() }
    if ($Digest -and (Get-Digest $content) -ne $Digest) { throw "$source is damaged. $again" }
    $target = [IO.Path]::GetFullPath([IO.Path]::Combine($scratch, $Path))
    $null = [IO.Directory]::CreateDirectory([IO.Path]::GetDirectoryName($target))
    [IO.File]::WriteAllBytes($target, $content)
    $target
}

# The digest and the path of the file for Windows with this role.
function Find-KitFile([string]$Listing, [string]$Role) {
    if ($Listing -cnotmatch "(?m)^file (\w+) \d+ $Role (?:\S+,)?windows(?:,\S+)? (\S+)$") {
        throw 'This kit has nothing for Windows. A laptop with internet adds it: meshinfer share --for windows --to FOLDER'
    }
    $Matches[1], $Matches[2]
}

# Why this Python does not run, or nothing.
function Get-Failure([string]$Python) {
    $ErrorActionPreference = 'Continue' # Windows PowerShell takes a program's standard error for an error
    if (-not [IO.File]::Exists($Python)) { return 'it is missing' }
    try { $said = & $Python -I -c 'import ssl, venv' 2>&1 } catch { return $_.Exception.Message }
    if ($LASTEXITCODE -ne 0) { "exit code $LASTEXITCODE $($said | Select-Object -Last 1)".Trim() }
}

$scratch, $failed = '', $true
try {
    if ($env:OS -ne 'Windows_NT') { throw 'This installer is for Windows. On Linux and macOS, run: sh install.sh' }
    $app = [IO.Path]::Combine($env:LOCALAPPDATA, 'Programs', 'meshinfer')
    Get-ChildItem -LiteralPath $app -Filter 'tmp-*' -ErrorAction SilentlyContinue | # left by a killed installer
        Where-Object { $_.LastWriteTime -lt (Get-Date).AddDays(-1) } | Remove-Item -Recurse -Force -ErrorAction SilentlyContinue
    $scratch = [IO.Path]::Combine($app, "tmp-$PID")
    $listing = [IO.File]::ReadAllText((Copy-KitFile 'kit.txt' $KitDigest))
    if ($listing -cnotmatch '(?s)^(.*\n)end (\w+)\s*$' -or (Get-Digest ([Text.Encoding]::UTF8.GetBytes($Matches[1]))) -ne $Matches[2]) {
        throw "$([IO.Path]::Combine($kit, 'kit.txt')) is damaged. $again"
    }

    $digest, $path = Find-KitFile $listing 'python'
    $archive, $folder = (Copy-KitFile $path $digest), [IO.Path]::Combine($app, "python-$($digest.Substring(0, 12))")
    $python = [IO.Path]::Combine($folder, 'python.exe')
    if (Get-Failure $python) {
        Write-Host "Unpacking Python into $folder"
        Add-Type -AssemblyName System.IO.Compression.FileSystem
        # Not into a folder that is renamed afterwards: a virus scanner would still hold its files open.
        if ([IO.Directory]::Exists($folder)) { [IO.Directory]::Delete($folder, $true) }
        $zip = [IO.Compression.ZipFile]::OpenRead($archive)
        try { # python.exe comes last, so that half a Python is never found
            foreach ($entry in $zip.Entries | Sort-Object { $_.FullName -eq 'python.exe' }) {
                $file = [IO.Path]::Combine($folder, $entry.FullName)
                $null = [IO.Directory]::CreateDirectory([IO.Path]::GetDirectoryName($file))
                [IO.Compression.ZipFileExtensions]::ExtractToFile($entry, $file, $true)
            }
        } finally { $zip.Dispose() }
        if ($why = Get-Failure $python) { throw "$python does not run here ($why). $needs" }
    }

    $digest, $path = Find-KitFile $listing 'program'
    $wheel = Copy-KitFile $path $digest
    $start = 'import sys; sys.path.insert(0, sys.argv.pop(1)); from meshinfer.system.kit.installation import main; main()'
    $ErrorActionPreference = 'Continue'
    # Windows PowerShell would turn a final backslash, as in E:\, into a quote in a program's arguments.
    & $python -I -c $start $wheel ([IO.Path]::Combine($app, 'env')) ($kit -replace '\\$', '\.') $scratch @args
    $failed = $LASTEXITCODE -ne 0
    $commands = [IO.Path]::Combine($app, 'bin')
    if (($env:Path -split ';') -notcontains $commands) { $env:Path += ";$commands" } # for this terminal
} catch {
    Write-Host $_.Exception.GetBaseException().Message -ForegroundColor Red
} finally {
    if ($scratch) { Remove-Item -LiteralPath $scratch -Recurse -Force -ErrorAction SilentlyContinue }
}
if ($mayBlock) { # also after a success, because it may block the new meshinfer.exe
    Write-Host ('Smart App Control is on, and may block the unsigned programs of meshinfer. If one does not start, ' +
        'switch it off in Windows Security, under App & browser control, and run this again.') -ForegroundColor Yellow
}
# Under `iex`, `exit` would close the user's terminal.
if ($PSCommandPath -and -not $KitAddress) { exit [int]$failed }
