"""Finds the programs that validate deployment files."""

import shutil

import pytest

_PACKAGES = {
    "promtool": "the Debian package prometheus",
    "prometheus": "prometheus from Debian or conda-forge",
    "helm": "kubernetes-helm from conda-forge",
    "etcd": "etcd from conda-forge",
    "kube-apiserver": "kubernetes-server from conda-forge",
    "kube-controller-manager": "kubernetes-server from conda-forge",
    "docker-compose": "docker-compose from conda-forge",
}


def program(name):
    """Returns a program's path, or skips the test if it is not on PATH."""
    return shutil.which(name) or pytest.skip(f"{name} is not on PATH; install {_PACKAGES[name]}")
