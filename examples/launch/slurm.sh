#!/bin/bash
# Runs your train.py on two nodes, through preemptions and time limits. See docs/how-to/clusters.md.
#SBATCH --job-name=train
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=4
#SBATCH --cpus-per-task=16
#SBATCH --time=24:00:00
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=B:USR1@120
set -eu

# Slurm restarts all nodes together, so each start can have a new secret and a new first node.
LASGD_SECRET=$(python -c "import secrets; print(secrets.token_hex(32))")
FIRST=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
PORT=$((20000 + SLURM_JOB_ID % 10000)) # jobs may share a node
export LASGD_SECRET FIRST PORT

run_node() {
    if [ "$SLURM_NODEID" != 0 ]; then
        export LASGD_INVITATION="$FIRST:$PORT"
    fi
    # --sync needs a folder for each node, so the nodes' arguments differ.
    out="out/$SLURM_NODEID"
    exec lasgd run --machines "$SLURM_JOB_NUM_NODES" --address "$FIRST" --port "$PORT" \
        --max-restarts 3 --sync "$out" --allow-differences -- python train.py --output_dir "$out"
}
export -f run_node

# Slurm does not requeue a job at its time limit. Bash runs a trap during `wait`, but not during srun.
trap 'scontrol requeue "$SLURM_JOB_ID"; wait' USR1
srun --cpus-per-task="$SLURM_CPUS_PER_TASK" --kill-on-bad-exit bash -c run_node &
wait $!
