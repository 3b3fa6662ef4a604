r"""Game rooms on ClusterKit. Players take turns, and the last one to move wins if nobody follows in time.

    clusterkit dev --keep clusterkit-data -- clusterkit-agent --state --key segment:1 \
        --hooks /clusterkit -- python app.py
    curl -X POST 127.0.0.1:28051/rooms/lobby/moves/ann
    curl 127.0.0.1:28052/rooms/lobby

Each room is a durable object: the agents replicate it to three disks, and call `time_out` at its alarm. A client that
repeats a successful move with the same header `Idempotency-Key` gets the same response, and the move counts once.

Paths without a room need a flag of the agent, such as `--local /docs --local /openapi.json` for FastAPI's pages.
"""

import os
from typing import Any

import uvicorn
from clusterkit.agent import Agent, Object
from fastapi import FastAPI, HTTPException

TURN_SECONDS = float(os.environ.get("TURN_SECONDS", 30))

agent = Agent()
app = FastAPI()
app.add_middleware(agent.wrap)


@app.get("/rooms/{name}")
async def show(name: str) -> Any:
    async with agent.object(name, readonly=True) as room:
        if not room.exists:
            raise HTTPException(404, "nobody has moved in this room")
        return room.state


@app.post("/rooms/{name}/moves/{player}")
async def move(name: str, player: str) -> Any:
    # One caller at a time has the room. It is stored at the end of the block, unless that raises an exception.
    async with agent.object(name) as room:
        if "winner" in room.state:
            raise HTTPException(409, "the game is over")
        if room.state.get("last") == player:
            raise HTTPException(409, "it is another player's turn")
        room.state.update(last=player, moves=room.state.get("moves", 0) + 1)
        room.set_alarm(TURN_SECONDS)
        return room.state


@agent.on_alarm
async def time_out(room: Object) -> None:
    room.state["winner"] = room.state["last"]


if __name__ == "__main__":
    uvicorn.run(app, port=int(os.environ["PORT"]), log_level="warning")
