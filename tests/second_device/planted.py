"""The second device refuses planted mistakes, and accepts what CUDA accepts; driver.py runs this."""

import io
import threading

import pytest
import torch
import torch.distributed as dist

from tests.second_device.places import counts, refusals

dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=1)
gpu, host = torch.arange(4.0, device="cuda"), torch.arange(4.0)


def captured(work):
    with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
        return graph, work()


def in_thread():
    known = len(refusals)
    threading.excepthook = lambda failure: None
    (thread := threading.Thread(target=gpu.cpu)).start()
    thread.join()
    if refusals[known:]:
        raise RuntimeError(refusals[-1])


def gradient():
    layer = torch.nn.Linear(4, 1).to("cuda")
    layer(gpu).sum().backward()
    return layer.weight.grad


def loaded():
    torch.save(gpu, file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()))


REFUSED = """
gpu + host
(gpu * 2).to(torch.float64)[1:] + host[1:]
torch.stack([gpu[0], host[0]])
host[0].clone().add_(gpu[0])
host[gpu.long()]
gpu.gather(0, host.long())
gpu.clone().__setitem__(gpu.long(), host)
torch.nn.Linear(4, 1)(gpu)
gradient() + host
loaded() + host
gpu.numpy()
torch.rand(2, device="cuda", generator=torch.Generator())
gpu.clone().normal_(generator=torch.Generator())
torch.ones(1, device="cuda:1")
dist.all_reduce(host)
dist.gather(host, [host.clone()], dst=0)
captured(lambda: gpu.sum().item())
captured(lambda: bool(gpu[0]))
captured(gpu.tolist)
captured(gpu.nonzero)
captured(lambda: gpu[gpu > 0])
captured(lambda: gpu[[0, 1]])
captured(lambda: torch.tensor(1.0, device="cuda"))
captured(in_thread)
"""
ACCEPTED = """
(gpu * host[1]).is_cuda
(host * 2).to(torch.float64)[1:].is_cpu
gpu[host.long()].is_cuda
gpu.clone().copy_(host).is_cuda
host.clone().copy_(gpu).is_cpu
gpu.cpu().numpy().size
gpu.new_tensor([1.0]).is_cuda and torch.zeros_like(gpu, device="cpu").is_cpu
gradient().is_cuda and loaded().is_cuda
dist.all_reduce(gpu) is None
"""
for line in REFUSED.strip().splitlines():
    with pytest.raises((RuntimeError, TypeError), match=r"second device|captured"):
        eval(line)
for line in ACCEPTED.strip().splitlines():
    assert eval(line), line
assert any("in thread" in name for name in counts)

factor, counter = 2, torch.zeros(1, device="cuda")
graph, output = captured(lambda: gpu * factor + counter.add_(1))
assert counter.item() == 0, "a capture computes nothing"
factor = 3
gpu += 1
graph.replay()
assert output.tolist() == [3, 5, 7, 9], "a replay reads the buffers, and keeps Python's values"
print(f"{len(REFUSED.strip().splitlines())} refused, {len(ACCEPTED.strip().splitlines())} accepted, replay right")
