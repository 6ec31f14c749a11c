#!/bin/bash
# Runs `murmura train` on the job's first machine, and `murmura join` on each of the others.
#
#   sbatch --nodes=3 train.sbatch faq.csv --model HuggingFaceTB/SmolLM2-135M-Instruct
#
# The same command in the same directory resumes. All machines must share that directory.
#SBATCH --job-name=murmura
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=4
#SBATCH --mem=8G
#SBATCH --time=4:00:00
#SBATCH --signal=TERM@180
#SBATCH --requeue
#SBATCH --open-mode=append
set -u

# One directory for each member, whichever machine it gets.
state=$PWD/murmura-state
others=$((SLURM_JOB_NUM_NODES - 1))
export MURMURA_NICE=0 MURMURA_THREADS=$SLURM_CPUS_PER_TASK SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK
mkdir -p "$state"

# Slurm ends the job when this script exits, so the script must outlast the nodes' checkpoints.
trap : TERM

srun --nodes=1 --ntasks=1 --nodelist="$SLURMD_NODENAME" \
  murmura train "$@" --state-dir "$state/0" &
first=$!

joiners=
while ((others > 0)) && [[ -z $joiners ]] && kill -0 "$first" 2>/dev/null; do
  if invite=$(murmura invite --state-dir "$state/0" 2>/dev/null); then
    # srun copies its input to every task. Other users could read the invite in a command line.
    # shellcheck disable=SC2016
    srun --nodes="$others" --ntasks="$others" --exclude="$SLURMD_NODENAME" --kill-on-bad-exit=0 \
      sh -c 'exec murmura join - --yes --state-dir "$0/$((SLURM_PROCID + 1))"' "$state" <<<"$invite" &
    joiners=$!
  else
    sleep 2
  fi
done

# A signal interrupts `wait`.
while kill -0 "$first" 2>/dev/null; do sleep 1; done
wait "$first"
code=$?
# Bounded, because a member that has not reached the first node in time would wait for it forever.
deadline=$((SECONDS + 120))
while [[ -n $joiners ]] && ((SECONDS < deadline)) && kill -0 "$joiners" 2>/dev/null; do
  sleep 1
done
exit "$code"
