# Runs your train.py on up to four pods, each of which may be preempted. See docs/how-to/clusters.md.
#
# It needs the secret `train` with the key LASGD_SECRET, and the volume claim `train-out` for the results.
apiVersion: v1
kind: Service # keeps the first machine's address when its pod is replaced
metadata:
  name: train-first
spec:
  selector: { app: train-first }
  ports: [{ port: 29600 }]
---
apiVersion: batch/v1
kind: Job
metadata:
  name: train-first
spec:
  backoffLimit: 3
  podFailurePolicy:
    rules:
      - action: Ignore # a preempted or evicted pod is replaced, and does not count as failed
        onPodConditions: [{ type: DisruptionTarget, status: "True" }]
      - action: Ignore # and so is one that has left after SIGTERM
        onExitCodes: { operator: In, values: [143] }
  template:
    metadata:
      labels: { app: train-first }
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 120 # to save a checkpoint, and to copy it
      containers:
        - name: train
          image: your-image # built from the Dockerfile, whose entry point is `lasgd run`
          args: ["--machines=1:4", --max-restarts=100, --sync=out, --, python, train.py, --output_dir, out, --gradient_accumulation_steps, "{12/ranks}"]
          envFrom: [{ secretRef: { name: train } }]
          resources:
            limits: { nvidia.com/gpu: 1 }
          volumeMounts:
            - { name: out, mountPath: /app/out, subPath: out }
            - { name: shm, mountPath: /dev/shm }
      volumes:
        - { name: out, persistentVolumeClaim: { claimName: train-out } }
        - { name: shm, emptyDir: { medium: Memory } }
---
apiVersion: batch/v1
kind: Job
metadata:
  name: train-others
spec:
  parallelism: 3 # without `completions`, no pod is replaced once one has succeeded
  backoffLimit: 3
  podFailurePolicy:
    rules:
      - action: Ignore # a preempted or evicted pod is replaced, and does not count as failed
        onPodConditions: [{ type: DisruptionTarget, status: "True" }]
      - action: Ignore # and so is one that has left after SIGTERM
        onExitCodes: { operator: In, values: [143] }
  template:
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 120 # to save a checkpoint, and to copy it
      containers:
        - name: train
          image: your-image # built from the Dockerfile, whose entry point is `lasgd run`
          args: ["--join=train-first:29600", --sync=out, --, python, train.py, --output_dir, out, --gradient_accumulation_steps, "{12/ranks}"]
          envFrom: [{ secretRef: { name: train } }]
          resources:
            limits: { nvidia.com/gpu: 1 }
          volumeMounts:
            - { name: out, mountPath: /app/out }
            - { name: shm, mountPath: /dev/shm }
      volumes:
        - { name: out, emptyDir: {} }
        - { name: shm, emptyDir: { medium: Memory } }
