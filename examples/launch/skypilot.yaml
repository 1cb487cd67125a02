# Trains on two nodes with eight GPUs each, provisioned by SkyPilot. From a checkout of lasgd:
#   sky launch examples/launch/skypilot.yaml --secret LASGD_SECRET=$(openssl rand -hex 32)
num_nodes: 2
workdir: .

resources:
  accelerators: A100:8

secrets:
  LASGD_SECRET: null # required; set on the command line

file_mounts:
  /data/imagenet: s3://your-bucket/imagenet

setup: |
  pip install '.[train]'

run: |
  torchrun \
    --nnodes "$SKYPILOT_NUM_NODES" \
    --node-rank "$SKYPILOT_NODE_RANK" \
    --master-addr "$(echo "$SKYPILOT_NODE_IPS" | head -n 1)" \
    --nproc-per-node "$SKYPILOT_NUM_GPUS_PER_NODE" \
    -m lasgd train --preset imagenet --data /data/imagenet --out runs/imagenet
