# %% [markdown]
# # Scaling and speedup
#
# Would more nodes help me? `analysis/speedup.py` answers that for any experiment. Here it does so for synthetic digits
# and a small network, in batches of 8. Every time is that of a whole run. The single node has its best learning
# rate, which the swarms raise by themselves (`scaling = "members"`).

# %%
import json
import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from IPython.display import Image, display
from matplotlib import pyplot

pyplot.style.use("gossip.plots")
command = [sys.executable, "../speedup.py", "--json"]
if os.environ.get("GOSSIP_NOTEBOOKS") == "small":  # the tests run this notebook with small swarms
    command += ["--nodes", "1", "2", "--samples", "3000"]
with TemporaryDirectory() as folder:
    picture = Path(folder, "speedup.png")
    command += ["--out", str(picture)]
    output = subprocess.run(command, check=True, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True).stdout
    *tables, _, json_line = output.splitlines()  # the last two lines are the picture's name and the JSON
    print("\n".join(tables))
    display(Image(picture.read_bytes(), width=1100))
answer = json.loads(json_line)

# %% [markdown]
# **What to see:** on the left, the time that one node takes grows with the data. With a node for each part of the data
# the time grows too, but less. In the middle and on the right more nodes are faster, but n nodes are far from n times
# as fast.
#
# The network is not the reason: links are fast here, and exchanges take a small part of the time. Eight nodes that
# step at once do not learn what one learns in eight steps. They see eight times the data per step, which makes the
# step less noisy, not longer. How much that is worth depends on how noisy the steps of a single node are: much on
# hard tasks and in small batches, little on easy ones.

# %% [markdown]
# ## What a node adds if it brings its own data
#
# Speed is not the only gain. Where each node holds a part of the data that it cannot or may not give away, the swarm
# reaches what none of them can reach alone.

# %%
figure, panel = pyplot.subplots(figsize=(6, 3))
parts = [f"{100 * point['data']:g}%" for point in answer["more_data"]]
panel.bar(parts, [100 * point["accuracy"] for point in answer["more_data"]], width=0.6)
panel.set(xlabel="share of the data, in as many passes", ylabel="accuracy of one node, %", ylim=(0, 100))
pyplot.show()

# %% [markdown]
# **What to see:** every doubling of the data makes a better model. The last bar is what a swarm reaches whose nodes
# hold a part each. The first one is what each of them would reach alone.
