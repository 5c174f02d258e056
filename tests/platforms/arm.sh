#!/usr/bin/env bash
# Makes FOLDER/bin/python, which runs CPython and torch for Arm Linux under QEMU, with Wavelet's wheel and without a
# compiler. It needs Debian on x86-64, and micromamba, which fetches that CPython.
source tests/platforms/common.sh
root=$environment/root cpython=$environment/cpython

require qemu-aarch64-static qemu-user-static
if [ ! -e "$cpython/bin/python" ]; then
  # With its state in this folder, apt downloads the C and C++ libraries for Arm and changes nothing in the system.
  state=$environment/apt
  mkdir -p "$state/lists/partial" "$state/archives/partial"
  touch "$state/status"
  for_arm=(-qq -o APT::Architecture=arm64 -o APT::Architectures=arm64)
  for_arm+=(-o "Dir::State=$state" -o "Dir::State::status=$state/status" -o "Dir::Cache=$state")
  apt-get "${for_arm[@]}" update
  apt-get "${for_arm[@]}" install --download-only --no-install-recommends libstdc++6
  for package in "$state"/archives/*.deb; do dpkg-deb --extract "$package" "$root"; done
  fetch_python linux-aarch64 "$cpython"
fi

# Torch's import crashes on the host's description of its cores. QEMU prefers these files, which describe a Neoverse N1.
mkdir -p "$root/proc"
for core in $(seq 0 $(($(nproc --all) - 1))); do
  registers=$root/sys/devices/system/cpu/cpu$core/regs/identification
  mkdir -p "$registers"
  echo 0x00000000414fd0c1 >"$registers/midr_el1"
  printf 'processor\t: %s\nFeatures\t: fp asimd\nCPU implementer\t: 0x41\nCPU architecture: 8\n' "$core"
  printf 'CPU variant\t: 0x4\nCPU part\t: 0xd0c\nCPU revision\t: 1\n\n'
done >"$root/proc/cpuinfo"

install_libraries aarch64-manylinux_2_28 "$cpython/lib/python$version/site-packages"
install_wavelet linux-arm64 "$cpython/lib/python$version/site-packages"

cat >"$environment/bin/python" <<'END'
#!/bin/bash
PATH=/usr/bin:/bin  # a child process of the emulated Python has none
environment=$(realpath "$(dirname "$0")/..")
export G_SLICE=always-malloc  # or QEMU 7.2 can hang in a fork
export PYTEST_ADDOPTS="--deselect tests/platforms/test_command.py::test_a_pretrained_model"  # far too slow here
# With -0 this file is sys.executable, so that child processes are emulated too. The empty path hides the compilers.
exec qemu-aarch64-static -cpu neoverse-n1 -L "$environment/root" -0 "$environment/bin/python" \
  -E "PYTHONHOME=$environment/cpython" -E PATH=/nowhere "$environment/cpython/bin/python" "$@"
END
chmod +x "$environment/bin/python"
