#!/usr/bin/env bash
# Makes FOLDER/bin/python, which runs Windows' CPython and torch under Wine, with Wavelet's wheel and without a compiler.
# It needs Debian on x86-64, and micromamba, which fetches that CPython.
source tests/platforms/common.sh
cpython=$environment/cpython

require wine wine wine64
if [ ! -e "$cpython/python.exe" ]; then
  fetch_python win-64 "$cpython"
  rm -rf "${cpython:?}/lib"  # it holds only pip, and Wine, which ignores case, could take it for Lib
fi
rm -f "$cpython/DLLs/_wmi.pyd"  # it needs a function that Wine 8 lacks, and the module `platform` can do without it

# Extensions in Rust, such as safetensors, draw random bytes from a DLL that Wine 8 lacks. This one passes the call on.
zig=(.venv/bin/python -m ziglang)
"${zig[@]}" cc -target x86_64-windows-gnu -g0 -c -x c -o "$environment/empty.o" - <<<""
"${zig[@]}" lld-link -dll -noentry -export:ProcessPrng=advapi32.SystemFunction036 "$environment/empty.o" \
  "-out:$cpython/bcryptprimitives.dll"

install_libraries windows "$cpython/Lib/site-packages"
install_wavelet windows-x86_64 "$cpython/Lib/site-packages"
# The pretrained model of the tests is fetched now, so that Wine needs no network.
HF_HUB_CACHE=$environment/models .venv/bin/hf download --quiet sentence-transformers/all-MiniLM-L6-v2 \
  --include '*.json' --include '*.txt' --include '*.safetensors'

cat >"$environment/bin/python" <<'END'
#!/usr/bin/env bash
environment=$(realpath "$(dirname "$0")/..")
export WINEPREFIX=$environment/wine WINEPATH=Z:$environment/cpython/Library/bin WINEDEBUG=-all
# Wine must not fetch Mono or Gecko. With its own C and C++ runtimes in place of Microsoft's, NumPy and torch crash.
disabled=mscoree,mshtml,winemenubuilder.exe,winedbg.exe
microsofts=ucrtbase,vcruntime140,vcruntime140_1,vcomp140,concrt140,msvcp140,msvcp140_1,msvcp140_2,msvcp140_atomic_wait
export WINEDLLOVERRIDES="$disabled=;$microsofts=n,b"
export KMP_AFFINITY=disabled  # with affinity, torch's OpenMP asks for NUMA nodes in a way that Wine 8 lacks
export HF_HUB_CACHE=Z:$environment/models HF_HUB_OFFLINE=1
[ -d "$WINEPREFIX" ] || wine winecfg -v win10 </dev/null >/dev/null 2>&1
# From Wine's drive Z:, /proc would lead to Linux's. So the working folder gets a drive whose root is elsewhere.
ln -sfn "$(pwd -P | cut -d/ -f1-2)" "$WINEPREFIX/dosdevices/w:"
set -o pipefail
wine "$environment/cpython/python.exe" "$@" 2>&1 | cat  # Python cannot start under Wine with a file as its output
END
chmod +x "$environment/bin/python"
