# An image of your program, whose arguments are those of `lasgd run`. See docs/how-to/clusters.md.
# Any image with Python 3.12 or later will do. If it has PyTorch 2.10 or later, lasgd keeps that.
ARG BASE_IMAGE=python:3.13
FROM ${BASE_IMAGE}
WORKDIR /app

COPY requirements.txt lasgd-*.whl ./
RUN pip install --no-cache-dir -r requirements.txt ./lasgd-*.whl
COPY . .

# GKE only mounts the driver's libraries there. Without them, PyTorch finds no GPU.
ENV LD_LIBRARY_PATH=/usr/local/nvidia/lib64${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}

EXPOSE 29600
# In this form no shell is in between, so lasgd gets the SIGTERM that stops the container.
ENTRYPOINT ["lasgd", "run"]
