# Trains on two nodes with eight GPUs each on Kubernetes, for Kubeflow Trainer 2: kubectl create -f kubernetes.yaml
#
# Provide an image with lasgd[train], and a volume at /data for the dataset and the results. Create the secret first:
#   kubectl create secret generic lasgd --from-literal=secret=$(openssl rand -hex 32)
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata:
  generateName: lasgd-
spec:
  runtimeRef:
    name: torch-distributed
  trainer:
    image: registry.example.com/lasgd:latest
    numNodes: 2
    numProcPerNode: 8
    resourcesPerNode:
      limits:
        nvidia.com/gpu: "8"
    env:
      - name: LASGD_SECRET
        valueFrom:
          secretKeyRef:
            name: lasgd
            key: secret
    command: [torchrun, -m, lasgd, train]
    args: [--preset, imagenet, --data, /data/imagenet, --out, /data/runs/imagenet]
