# What windows.sh and arm.sh share. Each is run from the repository's root, with the folder of its environment.
set -euo pipefail
mkdir -p "${1:?name the folder of the environment}/bin"
environment=$(realpath "$1")
version=$(cat .python-version)

# require PROGRAM PACKAGE... installs Debian's packages unless the program is there.
require() {
  local as_root=()
  command -v "$1" >/dev/null && return
  [ "$(id -u)" = 0 ] || as_root=(sudo)
  "${as_root[@]}" apt-get update -qq
  "${as_root[@]}" apt-get install -qq --no-install-recommends "${@:2}"
}

# fetch_python PLATFORM FOLDER fetches CPython, for a platform as conda names it.
fetch_python() {
  command -v micromamba >/dev/null || { echo "Install micromamba, which fetches Python for $1." >&2 && exit 1; }
  micromamba create --quiet --yes --root-prefix "$environment/mamba" --prefix "$2" --platform "$1" \
    --channel conda-forge "python=$version" "python_abi=*=*_cp${version/./}"
}

# install_libraries PLATFORM FOLDER installs what the tests need, for a platform as uv names it.
# pip would evaluate the environment markers for this machine, and so ask for CUDA's packages.
install_libraries() {
  [ -e "$environment/uv" ] || .venv/bin/pip install --quiet --target "$environment/uv" uv
  "$environment/uv/bin/uv" pip install --quiet --python .venv/bin/python --python-platform "$1" \
    --python-version "$version" --only-binary :all: --target "$2" --constraints constraints.txt \
    --requirements pyproject.toml --extra pretrained pytest pytest-timeout hypothesis
}

# install_wavelet PLATFORM FOLDER builds this checkout's wheel for one of the recipe's platforms, and unpacks it there.
install_wavelet() {
  rm -rf build "$environment/wheel" "$2/wavelet" "$2"/wavelet_train-*
  .venv/bin/pip wheel --quiet --no-deps --wheel-dir "$environment/wheel" --config-settings "platform=$1" .
  .venv/bin/python -m zipfile --extract "$environment"/wheel/*.whl "$2"
}
