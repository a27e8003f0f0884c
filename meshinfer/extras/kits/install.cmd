@echo off
rem Installs meshinfer on Windows. It starts install.ps1, which Windows does not run on a double click.
setlocal
rem PowerShell 7 passes on module paths that Windows PowerShell cannot use.
set "PSModulePath="
rem The rest is one line, because cmd.exe reads a script line by line, and the stick may be gone by the end.
powershell -NoProfile -ExecutionPolicy Bypass -File "%~dp0install.ps1" %* && (pause & exit /b 0) || (pause & exit /b 1)
