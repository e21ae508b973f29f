FROM docker.io/parity/probe:1
ENV VERSION=built
